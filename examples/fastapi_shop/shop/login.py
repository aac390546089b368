"""The dashboard's login. It uses HTTP Basic authentication, where your application may use a session or SSO."""

import secrets

from fastapi import HTTPException, Request
from fastapi.security import HTTPBasic

from shop.cluster import settings

basic_auth = HTTPBasic()


async def authorize(request: Request) -> str:
    """Return the user's name for the history of settings, or raise HTTPException to deny the request."""
    password = settings.admin_password.get_secret_value()
    if not password:
        raise HTTPException(403, "The dashboard is disabled. Set SHOP_ADMIN_PASSWORD to enable it.")
    credentials = await basic_auth(request)
    assert credentials is not None  # basic_auth raises if the request has none
    if credentials.username != "admin" or not secrets.compare_digest(credentials.password.encode(), password.encode()):
        raise HTTPException(401, "Incorrect user name or password.", {"WWW-Authenticate": "Basic"})
    return credentials.username
