"""Redis OM, with hashes and with JSON."""

from check import URLS, equal, new_key, repeat
from redis_om import Field, HashModel, JsonModel, Migrator, get_redis_connection

redis = get_redis_connection(url=URLS[0])


def define(base):
    class Drink(base, index=True):
        shop: str = Field(index=True)
        text: str = Field(index=True, full_text_search=True)
        price: int = Field(index=True, sortable=True)

        class Meta:
            database = redis
            model_key_prefix = base.__name__

    Migrator().run()
    return Drink


models = [define(HashModel), define(JsonModel)]


def queries():
    for model in models:
        shop = f"{new_key()}@example.com"
        for price, text in enumerate(["black coffee", "roasted tea", "coffee with ice"]):
            model(shop=shop, text=text, price=price).save()
        here = model.shop == shop
        equal([drink.price for drink in model.find(here & (model.text % "coffee")).sort_by("-price").all()], [2, 0])
        equal(model.find(here & ~(model.price > 1)).count(), 2)
        equal(model.find(here, model.text == "roasted tea").first().price, 1)
        model.find(here).delete()
        equal(model.find(here).all(), [])


repeat(queries)
