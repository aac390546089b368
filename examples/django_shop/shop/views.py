"""The views."""

import logging

from django.http import JsonResponse
from django.shortcuts import aget_object_or_404, get_object_or_404
from django.views.decorators.csrf import csrf_exempt
from django.views.decorators.http import require_GET, require_POST

from shop.cluster import Sale, cluster, latest_sales, live_settings, stock_lock
from shop.models import Product, Report

logger = logging.getLogger(__name__)


@require_GET
def list_products(request):
    products = Product.objects.all()
    return JsonResponse({each.name: {"cents": each.discounted_cents, "stock": each.stock} for each in products})


@csrf_exempt  # an API for anonymous clients, which uses no cookies
@require_POST
def buy(request, name):
    if not live_settings.accept_orders:
        return JsonResponse({"detail": "sales are paused"}, status=503)
    with stock_lock:
        product = get_object_or_404(Product, name=name)
        if product.stock == 0:
            return JsonResponse({"detail": "sold out"}, status=409)
        # A real shop would charge the customer here. Meanwhile, the lock keeps other workers from selling the item.
        product.stock -= 1
        product.save()
        latest_sales[name] = Sale(cents=product.discounted_cents)
    logger.info("sold one %s", name)
    return JsonResponse({"cents": product.discounted_cents})


@csrf_exempt
@require_POST
async def like(request, name):
    product = await aget_object_or_404(Product, name=name)
    # An async view must not block its event loop, so it uses the asyncio API of the same cluster.
    likes = await cluster.aio.store.increment(f"likes/{product.name}")
    return JsonResponse({"likes": likes})


@require_GET
def list_sales(request):
    latest_sales.barrier()  # includes a sale that another worker has just made
    return JsonResponse({name: sale.model_dump() for name, sale in latest_sales.items()})


@require_GET
def list_reports(request):
    return JsonResponse(list(Report.objects.values("created", "stock")), safe=False)
