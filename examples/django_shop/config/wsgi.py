"""The WSGI entry point. Only servers import it, so ``manage.py migrate`` and other commands never run jobs."""

import os

from django.core.wsgi import get_wsgi_application

os.environ.setdefault("DJANGO_SETTINGS_MODULE", "config.settings")
application = get_wsgi_application()

from shop.cluster import cluster  # noqa: E402

cluster.start()  # after Django is set up, because a job may run immediately
