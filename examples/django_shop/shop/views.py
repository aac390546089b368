"""The views."""

from django.http import JsonResponse
from django.shortcuts import aget_object_or_404, get_object_or_404
from django.views.decorators.http import require_GET, require_POST

from shop.cluster import cluster
from shop.models import Product, Report


@require_GET
def list_products(request):
    products = Product.objects.all()
    return JsonResponse({each.name: {"cents": each.discounted_cents, "stock": each.stock} for each in products})


@require_POST
def buy(request, name):
    with cluster.lock(f"stock-{name}"):
        product = get_object_or_404(Product, name=name)
        if product.stock == 0:
            return JsonResponse({"detail": "sold out"}, status=409)
        # A real shop would charge the customer here. Meanwhile, the lock keeps other workers from selling the item.
        product.stock -= 1
        product.save()
    return JsonResponse({"cents": product.discounted_cents})


@require_POST
async def like(request, name):
    product = await aget_object_or_404(Product, name=name)
    # An async view must not block its event loop, so it uses the asyncio API of the same cluster.
    likes = await cluster.aio.store.increment(f"likes/{product.name}")
    return JsonResponse({"likes": likes})


@require_GET
def list_reports(request):
    return JsonResponse(list(Report.objects.values("created", "stock")), safe=False)
