"""Tests of the shop, with the fixtures that NoKV gives to pytest: python -m pytest"""

from uuid import uuid4

import pytest
from app import create_app
from fastapi.testclient import TestClient
from shop import Order, Shop

import nokv

TEA = Order(customer="ada", item="<b>tea", cents=450)


def test_an_order_that_is_placed_twice_is_billed_once(nokv_db):
    shop, number = Shop(nokv_db), uuid4()
    for is_new in (True, False):
        shop.place(number, TEA)
        assert shop.bill_one() == is_new
    assert shop.cents_by_item() == {TEA.item: 450}


@pytest.fixture(params=["directory", "cluster"])
def address(request, tmp_path, nokv_cluster):
    return f"file:{tmp_path}" if request.param == "directory" else ",".join(nokv_cluster(stores=1).coordinators)


def test_the_service(address):
    client, number = TestClient(create_app(address)), uuid4()
    assert client.put(f"/orders/{number}/customer", json="bob").status_code == 404
    assert client.put(f"/orders/{number}", json=TEA.model_dump()).status_code == 204
    assert client.put(f"/orders/{number}/customer", json="bob").status_code == 204
    assert client.get("/orders?customer=ada").json() == {}
    assert client.get("/orders?customer=bob").json() == {str(number): TEA.model_dump() | {"customer": "bob"}}

    with nokv.connect(address, shared=True) as db:
        assert Shop(db).bill_one()
    assert "&lt;b&gt;tea<td>4.50" in client.get("/takings").text
