"""The web service. Its only setting is the address in SHOP_DB.

SHOP_DB=file:data gunicorn --preload --workers 4 --worker-class uvicorn_worker.UvicornWorker 'app:create_app()'
"""

import html
import os
from typing import Annotated
from uuid import UUID

from fastapi import Body, FastAPI, Request
from fastapi.responses import HTMLResponse, JSONResponse
from shop import Order, Shop

import nokv


def create_app(address: str = "") -> FastAPI:
    address = address or os.environ["SHOP_DB"]
    app = FastAPI()
    shop = app.state.shop = Shop(nokv.connect(address, shared=True))
    cache = app.state.cache = nokv.Cache(address)

    @app.put("/orders/{number}", status_code=204)
    def place(number: UUID, order: Order) -> None:
        shop.place(number, order)

    @app.put("/orders/{number}/customer", status_code=204)
    def hand_over(number: UUID, customer: Annotated[str, Body(max_length=200)]) -> None:
        shop.hand_over(number, customer)

    @app.get("/orders")
    def orders_of(customer: str) -> dict[UUID, Order]:
        return shop.orders_of(customer)

    @cache.memoize(expire=5, name="takings", ignore=["shop"])
    def render_takings() -> str:
        rows = (f"<tr><td>{html.escape(item)}<td>{cents / 100:.2f}" for item, cents in shop.cents_by_item().items())
        return f"<!doctype html><title>Takings</title><table>{''.join(rows)}</table>"

    @app.get("/takings", response_class=HTMLResponse)
    def takings() -> str:
        return render_takings()

    @app.exception_handler(nokv.NotFound)
    def not_found(_request: Request, _error: Exception) -> JSONResponse:
        return JSONResponse({"detail": "there is no such order"}, 404)

    @app.exception_handler(nokv.Unavailable)
    @app.exception_handler(nokv.RetryError)
    def try_again(_request: Request, _error: Exception) -> JSONResponse:
        """A write may have happened, but every request of this service is safe to repeat."""
        return JSONResponse({"detail": "try again"}, 503, {"Retry-After": "1"})

    return app
