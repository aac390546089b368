# A web server and a Celery worker that form one cluster, because they share a volume. See docs/containers.md.

# Volumes are named after the project. Without a fixed name, a renamed directory would start with an empty one.
name: shop

x-shop: &shop
  build:
    context: .
    additional_contexts: {replikv: ../..}
  restart: unless-stopped
  stop_grace_period: 40s
  volumes: [data:/var/lib/shop]
  environment:
    REPLIKV_DATA_DIR: /var/lib/shop/replikv
    SHOP_DATA_DIR: /var/lib/shop # for SQLite and Celery's queue

services:
  web:
    <<: *shop
    command: gunicorn config.wsgi --bind 0.0.0.0:8000 --workers 2
    ports: ["127.0.0.1:8000:8000"]
  worker:
    <<: *shop
    command: celery --app config worker --concurrency 2

volumes:
  data:
