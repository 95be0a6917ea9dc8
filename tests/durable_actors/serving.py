"""A Serve app that loses its replicas: ``python -m tests.durable_actors.serving PORT``, in a running cluster."""

import json
import os
import signal
import sys
import urllib.request

from fastapi import FastAPI
from ray import serve
from ray.exceptions import RayActorError
from starlette.responses import StreamingResponse

import rayraft
from tests.support import HANG_TIMEOUT, until

ONE_REPLICA = {"num_replicas": 1, "health_check_period_s": 0.5, "ray_actor_options": {"num_cpus": 0}}
api = FastAPI()


@serve.deployment(**ONE_REPLICA)
@rayraft.durable("total", store="serve-store")
class Total:
    def __init__(self):
        self.total = 0

    def __call__(self, amount):
        self.total += amount
        return self.total

    async def double(self):
        self.total *= 2
        return self.total

    def process(self):
        return os.getpid()


@serve.deployment(**ONE_REPLICA)
@serve.ingress(api)
@rayraft.durable("pages", store="serve-store")
class Site:
    def __init__(self, total):
        self.pages = []

    @api.post("/async/{page}")
    async def visit_async(self, page: str):
        self.pages.append(page)
        return self.pages

    @api.post("/sync/{page}")
    def visit_sync(self, page: str):
        self.pages.append(page)
        return self.pages

    @api.post("/process")
    def process(self):
        return os.getpid()


@serve.deployment(**ONE_REPLICA)
@rayraft.durable("requests", store="serve-store", save_every=3600)
class Chat:
    def __init__(self):
        self.requests = 0

    async def __call__(self, request):
        async def words():
            self.requests += 1
            yield str(self.requests)

        return StreamingResponse(words())


def post(path):
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(f"http://127.0.0.1:{sys.argv[1]}{path}", b"", HANG_TIMEOUT) as response:
        return json.load(response)


def kill(*replicas):
    """Kill the replicas, each given as a function that asks for its process, and wait until new ones answer."""
    killed = {ask: ask() for ask in replicas}
    for pid in killed.values():
        os.kill(pid, signal.SIGKILL)

    def are_replaced():
        try:
            return all(ask() != pid for ask, pid in killed.items())
        except RayActorError, urllib.error.HTTPError:  # the request went to the dead replica
            return False

    until(are_replaced, "new replicas")


def main():
    serve.run(Site.bind(Total.bind()), name="shop")
    total = serve.get_deployment_handle("Total", "shop")
    replicas = (lambda: total.process.remote().result()), (lambda: post("/process"))

    assert total.remote(3).result() == 3
    assert post("/async/a") == ["a"]
    kill(*replicas)
    assert total.double.remote().result() == 6
    assert post("/sync/b") == ["a", "b"]
    kill(*replicas)
    assert total.remote(1).result() == 7
    assert post("/async/c") == ["a", "b", "c"]

    for requests in 1, 2:  # a replica that Serve stops saves at once
        serve.run(Chat.bind(), name="chat", route_prefix="/chat")
        assert post("/chat") == requests
        serve.delete("chat")


if __name__ == "__main__":
    serve.start(http_options={"host": "127.0.0.1", "port": int(sys.argv[1])})
    try:
        main()
    finally:
        serve.shutdown()
