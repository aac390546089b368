"""The URL configuration."""

from django.urls import path
from shop import views

urlpatterns = [
    path("products", views.list_products),
    path("products/<slug:name>/buy", views.buy),
    path("products/<slug:name>/like", views.like),
    path("reports", views.list_reports),
]
