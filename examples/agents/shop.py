"""The tool server that the agents in this folder call. It keeps one basket for each rollout."""

from starlette.applications import Starlette
from starlette.responses import JSONResponse
from starlette.routing import Route

from quiesce.gym import ResourceServer

ROLLOUT = "x-quiesce-rollout"  # this header names the rollout that a call belongs to


class Shop:
    def __init__(self):
        self.baskets = {}
        self.app = Starlette(routes=[Route("/buy", self.buy, methods=["POST"])])

    async def buy(self, request):
        wanted = await request.json()
        basket = self.baskets.setdefault(request.headers[ROLLOUT], {})
        basket[wanted["item"]] = basket.get(wanted["item"], 0) + wanted["count"]
        return JSONResponse(basket)

    # The codec: quiesce calls these three methods to save, restore and discard a basket.

    def export_session(self, rollout_id):
        return self.baskets.get(rollout_id, {})

    def import_session(self, rollout_id, state):
        self.baskets[rollout_id] = state

    def drop_session(self, rollout_id):
        self.baskets.pop(rollout_id, None)


def shop(root, token):
    """Return the resource server for a new shop.

    `root` is the folder of snapshots. `token` is the secret that protects the control routes.
    """
    shop = Shop()
    return ResourceServer("shop", shop.app, shop, root=root, token=token)
