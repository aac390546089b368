"""The URL configuration."""

from django.contrib import admin
from django.contrib.admin.views.decorators import staff_member_required
from django.urls import path
from shop import views
from shop.cluster import cluster

from replikv.web import Access
from replikv.web.django import dashboard_urls


@staff_member_required  # redirects everyone else to the admin's login page
def authorize(request):
    """Let staff members view the dashboard, and superusers make changes."""
    return Access(request.user.get_username(), write=request.user.is_superuser)


urlpatterns = [
    path("admin/", admin.site.urls),
    path("replikv/", dashboard_urls(cluster, authorize=authorize)),
    path("products", views.list_products),
    path("products/<slug:name>/buy", views.buy),
    path("products/<slug:name>/like", views.like),
    path("sales", views.list_sales),
    path("reports", views.list_reports),
]
