"""Generates the source of a workflow from a seed. ``@`` stands for a label that is unique to one statement."""

import itertools
import random
import textwrap

# For any function. ``{0}`` is a digit from 0 to 6, and ``{block}`` more statements.
ANYWHERE = [
    "out.append(echo(@, len(out) + {0}))",
    "verdict, cart = judge(@, {0})\nout.append((verdict is Verdict.GOOD, cart == Cart([{0}])))",
    "try:\n    change(@, data, {0}).__class__\nexcept Declined:\n    pass\nout.append(show(data))",
    "change(@, data, 1)['count'] += 5\nchange(@ + 'b', data, 4).append({0})\nout.append(show(data))",
    "out.append((shop.sell(@), shop.sold))",
    "try:\n    fail(@, {0})\nexcept BaseException as error:\n    out.append(describe(passing(error)))",
    "try:\n    out.append(flaky(@, {0} % 2))\nexcept Declined as error:\n    out.append(error.code)",
    "batch.append({0})\npending.append(total.remote(@, batch))\nbatch.append(1)",
    "pending.append(total.remote(@, {{'a': echo.remote(@ + 'a', {0}), "
    "'b': total.remote(@ + 'b', [echo.remote(@ + 'c', 2)])}}))",
    "pending.append(shop.sell.remote(@))\nshop.sold += 1",
    "@rayraft.step\ndef count(label):\n    nonlocal steps\n    world.effect(label)\n"
    "    steps += 1\ncount(@)\nout.append(steps)",
    "class Local(Exception):\n    pass\n@rayraft.step\ndef refuse(label):\n    world.effect(label)\n    raise Local\n"
    "try:\n    refuse(@)\nexcept Local:\n    out.append('local')",
    "if echo(@, {0}) % 2:\n{block}\nelse:\n    out.append('even')",
    "try:\n{block}\nfinally:\n    echo(@)",
]
IN_THREADS = [
    "out.append(judge.remote(@, {0}).result()[0] is Verdict.BAD)",
    "try:\n    fail.remote(@, {0}).result()\nexcept BaseException as error:\n    out.append(describe(passing(error)))",
    "slow = held.remote(@)\ntry:\n    out.append(slow.result(timeout=0.001))\nexcept TimeoutError:\n"
    "    out.append(slow.done())\n    release(@ + 'b', @)\nout.append(slow.result())",
    "slow, fast = held.remote(@), echo.remote(@ + 'a')\nout.append(rayraft.wait_first([slow, fast]) is fast)\n"
    "release(@ + 'b', @)",
    "racers = [echo_later.remote(@ + str(number), number) for number in range(3)]\n"
    "world.agree(@, [each.result() for each in rayraft.as_completed(racers)])",
    "try:\n    too_slow(@)\nexcept TimeoutError:\n    release(@ + 'b', @)",
    "rayraft.sleep(0.002)",
    "out.append(rayraft.Flow(world.coordinator, @, child, @, None).result()[0] is Verdict.BAD)",
    "try:\n    rayraft.Flow(world.coordinator, @, child, @, 0).result()\nexcept Declined as error:\n"
    "    out.append(error.code)",
    "rayraft.Flow(world.coordinator, 'sink').send(@)",
    "out.append(in_threads((echo, @, 1), (Shop(2).sell, @ + 'a'), (Shop(3).sell, @ + 'b')))",
    "{coroutine}\nout.append(asyncio.run({name}()))",
]
IN_TASKS = [
    "out.append(await echo_later(@, {0}))",
    "try:\n    await change_later(@, data, {0})\nexcept Declined:\n    pass\nout.append(show(data))",
    "out.append((await judge.remote(@, {0}))[0] is Verdict.BAD)",
    "async def visit(shop):\n    await asyncio.sleep(world.jitter())\n    return await shop.stock()\n"
    "out.append(await asyncio.gather(*[visit(Shop(number)) for number in range(3)]))",
    "async def visit(number):\n    async def stock():\n        return number\n"
    "    await asyncio.sleep(world.jitter())\n    return await rayraft.step(stock)()\n"
    "out.append(await asyncio.gather(*map(visit, range(3))))",
    "try:\n    await asyncio.wait_for(hang(@), 0.001)\nexcept asyncio.TimeoutError:\n    out.append('timeout')",
    "slow = held.remote(@)\ntry:\n    out.append(await asyncio.wait_for(slow, 0.001))\nexcept asyncio.TimeoutError:\n"
    "    release(@ + 'b', @)\nout.append(await slow)",
    "racers = [asyncio.ensure_future(echo_later(@ + str(number), number)) for number in range(3)]\n"
    "done, _ = await asyncio.wait(racers, return_when=asyncio.FIRST_COMPLETED)\n"
    "world.agree(@, [each.result() for each in done])\nout.append(await asyncio.gather(*racers))",
    "async def race(number):\n    return await echo_later(@ + str(number), number)\n"
    "world.agree(@, [await each for each in asyncio.as_completed([race(number) for number in range(3)])])",
    "order = []\nasync def race(number):\n    await inspect_later(@ + str(number), order)\n    order.append(number)\n"
    "await asyncio.gather(*map(race, range(3)))\nworld.agree(@, [*order])\nout.append(sorted(order))",
    "task = asyncio.ensure_future(hang(@))\nawait echo_later(@ + 'a')\ntask.cancel()\n"
    "out.append(type((await asyncio.gather(task, return_exceptions=True))[0]).__name__)",
    "out.append(await asyncio.gather(asyncio.to_thread(echo, @, 1), asyncio.to_thread(echo, @ + 'a', 2)))",
    "await rayraft.sleep.remote(0.002)",
    "out.append((await rayraft.Flow(world.coordinator, @, child, @, None).result.remote())[0] is Verdict.BAD)",
    "await rayraft.Flow(world.coordinator, 'sink').send.remote(@)",
    "{coroutine}\n{second}\nout.append(await asyncio.gather({name}(), {name}b()))",
]
# For any function. ``{await_}``, ``{remote}`` and ``{async_}`` are empty outside of a coroutine.
LOCKS = [
    "{async_}with lock(@) as grant:\n    {name} = grant.token\n{block}\n    check_holders(@ + 'a', @, [{name}])\n"
    "check_holders(@ + 'b', @, [])",
    "{async_}with lock(@) as grant:\n    world.agree(@, token := grant.token)\n    {pause}\n"
    "    check_holders(@ + 'a', @, [token])\nout.append({await_}lock(@).locked{remote}())",
    "{async_}with lock(@) as grant:\n"
    "    run = rayraft.Flow(world.coordinator, @, guarded_child, @, @, grant.token)\n"
    "    out.append({await_}(run.start() if {0} % 2 and world.has_workers else run).result{remote}())",
    "grant = {await_}lock(@).acquire{remote}()\nout.append({await_}lock(@).acquire{remote}(timeout={0} % 2 / 500))\n"
    "grant.release()\nwith {await_}lock(@).acquire{remote}() as second:\n"
    "    check_holders(@ + 'a', @, [second.token])\nout.append(second.token > grant.token)",
    "try:\n    {async_}with lock(@):\n        fail(@, 0)\nexcept Declined:\n    check_holders(@ + 'a', @, [])",
    "block(@, 'lock/' + @)\n{async_}with lock(@) as grant:\n    check_holders(@ + 'a', @, [grant.token])",
    "grants = [{await_}permits(@).acquire{remote}(timeout=0) for _ in range(3)]\nout.append(grants[2])\n"
    "token = grants[1].token\ngrants[0].release()\n{pause}\ncheck_holders(@ + 'a', @, [token], True)\n"
    "grants[1].release()",
]
QUEUES = [
    "out.append(({await_}jobs(@).qsize{remote}(), {await_}jobs(@).put{remote}({0}), jobs(@).qsize()))",
    "jobs(@).put_many([Cart([{0}]), 1])\n{async_}with {await_}jobs(@).take{remote}() as {name}:\n{block}\n"
    "    count_jobs(@ + 'a', @)\nout.append(({name}.value == Cart([{0}]), {name}.attempt))",
    "jobs(@).put({0})\njob = {await_}jobs(@).take{remote}()\n{pause}\ncount_jobs(@ + 'a', @)\n"
    "out.append((job.value, job.attempt, {await_}job.done{remote}()))",
    "jobs(@).put_many([1, 2])\nfor _ in range(2):\n    try:\n"
    "        {async_}with {await_}jobs(@, 1 + {0} % 3).take{remote}() as job:\n            raise Declined(1)\n"
    "    except Declined:\n        out.append((job.value, job.attempt))",
    "jobs(@).put_many([1, 2])\njobs(@).take().requeue()\nout.append({await_}jobs(@).get{remote}())",
    "try:\n    {await_}jobs(@).take{remote}(timeout={0} % 2 / 500)\nexcept queue.Empty:\n"
    "    out.append(jobs(@).put('after the timeout'))",
    "block(@, 'queue/' + @)\n{async_}with {await_}jobs(@).take{remote}() as job:\n"
    "    out.append((job.value, job.attempt))",
]
CALLS = [
    "out.append([{await_}world.bank.deposit{remote}(@ + each, @, 1 + {0}) for each in 'ab'])",
    "out.append({await_}world.bank.balance{remote}(@))\nworld.bank.deposit(@, @, 1)\n{pause}\n"
    "out.append(world.bank.balance(@))",
    "try:\n    {await_}world.bank.deposit{remote}(@, @, -1)\nexcept ValueError as error:\n"
    "    out.append((str(error), world.bank.deposit(@ + 'a', @, 1)))",
]
TIMERS = [
    "{pause}",
    "out.append({connect}(@, 1 + {0} % 2))",
    "try:\n    {connect}(@ + 'down', float('inf'))\nexcept ConnectionError as error:\n    out.append(str(error))",
]
CONCURRENT_CALLS = [
    "async def enter(label):\n    async with lock(@) as grant:\n        await echo_later(label)\n"
    "        check_holders(label + 'a', @, [grant.token])\nawait asyncio.gather(enter(@ + 'x'), enter(@ + 'y'))",
    "balances = await asyncio.gather(*[world.bank.deposit.remote(@ + each, @, 1) for each in 'abc'])\n"
    "world.agree(@, balances)\nout.append(sorted(balances))",
]
PAUSES = {
    False: ["rayraft.sleep(world.long_pause)"],
    True: ["await rayraft.sleep.remote(world.long_pause)", "await asyncio.sleep(world.long_pause)"],
}
RETRIED_STEPS = {False: ["connect"], True: ["await connect_later", "await connect.remote"]}
# What the function holds when it reaches its ending.
HOLDINGS = [
    "with lock(@):\n{ending}",
    "kept = lock(@).acquire()\nif kept:\n{ending}",
    "jobs(@).put(1)\nkept = jobs(@).take()\nif kept:\n{ending}",
]
# Only the function itself receives, so that each message has one possible receiver.
MESSAGES = {
    False: [
        "ask(@)\nout.append(rayraft.receive())",
        "try:\n    rayraft.receive(0.002)\nexcept TimeoutError:\n    out.append('silence')",
    ],
    True: [
        "ask(@)\nout.append(await rayraft.receive.remote())",
        "try:\n    await asyncio.wait_for(rayraft.receive.remote(0.004), 0.002)\n"
        "except (TimeoutError, asyncio.TimeoutError):\n    ask(@)\nout.append(await rayraft.receive.remote())",
    ],
}
ENDINGS = {
    "return": "pass",
    "fail": "try:\n    fail(@, 0)\nexcept Declined:\n    echo(@ + 'refund')\n    raise",
    "fail through finally": "try:\n    fail(@, 1)\nfinally:\n    echo(@ + 'cleanup')",
    "cancel": "try:\n    act(@, 'cancel')\n    {receive}\nfinally:\n    echo(@ + 'cleanup', len(out))",
    "timeout": "try:\n    act(@, 'expire')\n    {receive}\nfinally:\n    echo(@ + 'cleanup', len(out))",
    "cancel with a child": "try:\n    {child}\nfinally:\n    echo(@ + 'cleanup', len(out))",
    "continue": "if before is None:\n    rayraft.continue_as_new(out)",
}
PROLOGUE = "out, data, shop, batch, pending, steps = [], new_data(), Shop(2), [], [], 0"
HEADER = """
import queue

def passing(error):
    if type(error).__name__ in ("Stop", "RunCancelled", "CancelledError"):
        raise error
    return error
"""


def _indent(text: str) -> str:
    return textwrap.indent(text, "    ")


class Generator:
    def __init__(self, seed: int) -> None:
        self._random, self._labels = random.Random(seed), itertools.count()
        self.ending = self._random.choice([*ENDINGS, *["return"] * 5])
        is_async = self._random.random() < 0.5
        child = "rayraft.Flow(world.coordinator, @, doomed_child, @, 'cancel').result"
        ending = ENDINGS[self.ending].format(
            receive="await rayraft.receive.remote()" if is_async else "rayraft.receive()",
            child=f"await {child}.remote()" if is_async else f"{child}()",
        )
        if self._random.random() < 0.3:
            ending = self._random.choice(HOLDINGS).format(ending=_indent(ending))
        body = self._body(is_async, 0, 4)
        self.source = (
            f"{HEADER}\n{'async ' * is_async}def workflow(before=None):\n    lap = 'second ' if before else ''\n"
            f"{_indent(body)}\n{_indent(self._labelled(ending))}\n    return before, out\n"
        )

    def _body(self, is_async: bool, depth: int, most: int) -> str:
        collect = "[await each for each in pending]" if is_async else "rayraft.wait(pending)"
        return f"{PROLOGUE}\n{self._block(is_async, depth, most, depth == 0)}\nout.append({collect})"

    def _block(self, is_async: bool, depth: int, most: int, receives: bool) -> str:
        return "\n".join(self._statement(is_async, depth, receives) for _ in range(self._random.randint(1, most)))

    def _statement(self, is_async: bool, depth: int, receives: bool) -> str:
        choices = ANYWHERE + (IN_TASKS if is_async else IN_THREADS) + 2 * (MESSAGES[is_async] if receives else [])
        choices += LOCKS + QUEUES + CALLS + TIMERS + CONCURRENT_CALLS * is_async
        flat = [each for each in choices if "{block}" not in each and "{coroutine}" not in each]
        template = self._random.choice(choices if depth < 2 else flat)
        parts = {
            "name": (name := f"task{next(self._labels)}"),
            "await_": "await " * is_async,
            "async_": "async " * is_async,
            "remote": ".remote" * is_async,
            "pause": self._random.choice(PAUSES[is_async]),
            "connect": self._random.choice(RETRIED_STEPS[is_async]),
        }
        if "{block}" in template:
            parts["block"] = _indent(self._block(is_async, depth + 1, 2, receives))
        for part, suffix in (("coroutine", ""), ("second", "b")):
            if f"{{{part}}}" in template:
                parts[part] = f"async def {name}{suffix}():\n{_indent(self._body(True, depth + 1, 2))}\n    return out"
        return self._labelled(template).format(self._random.randrange(7), **parts)

    def _labelled(self, template: str) -> str:
        label = f"(lap + 's{next(self._labels)}.')"
        return template.replace("@rayraft", "\0").replace("@", label).replace("\0", "@rayraft")
