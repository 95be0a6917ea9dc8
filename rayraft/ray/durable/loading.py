"""Give a newly constructed actor its stored state."""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from rayraft.errors import Unreadable
from rayraft.ray.durable import hosting
from rayraft.ray.durable.attributes import SavedAttributes
from rayraft.ray.durable.declaration import DECLARATION_ATTRIBUTE, RESTORED_HOOK, Declaration
from rayraft.ray.durable.keeper import Keeper
from rayraft.ray.durable.outcomes import OutcomeLog
from rayraft.ray.durable.saver import Saver
from rayraft.ray.durable.script_classes import ScriptClasses
from rayraft.ray.durable.store import ActorStore
from rayraft.ray.durable.values import Codec, Pickled

log = logging.getLogger("rayraft")
Construction = tuple[Callable[..., Any], tuple[Any, ...], dict[str, Any]]  # `__init__`, its args and its kwargs
keepers: dict[int, Keeper] = {}  # by the `id` of the actor, which the keeper keeps alive


def start(actor: Any, is_actor: bool, script_classes: ScriptClasses, construction: Construction | None) -> None:
    """Check the actor, take over its stored state, and save."""
    declaration: Declaration = getattr(type(actor), DECLARATION_ATTRIBUTE)
    declaration.check_instance(actor)
    store = hosting.open_store(actor, declaration, is_actor)
    codec = Codec(actor, script_classes)
    stored = store.claim()
    try:
        values = _unpickle(stored.state, codec, store)
        saver = Saver(store, codec, stored)
        outcomes = OutcomeLog(stored.outcome_pages if stored.is_same_actor else {})
        if not stored.is_same_actor:  # Ray never retries one actor's calls on another
            saver.stage_keys(dict.fromkeys(stored.outcome_pages))
        attributes = SavedAttributes(actor, declaration)
        keeper = Keeper(actor, declaration, attributes, saver, outcomes, codec, is_actor)
        with keeper.user_lock():
            attributes.restore(values)
        if attributes.unnamed:
            names = ", ".join(attributes.unnamed)
            log.warning("%s has attributes that durable no longer names. They stay stored: %s", store, names)
        keepers[id(actor)] = keeper
        hook = getattr(actor, RESTORED_HOOK, None)
        if stored.state and hook is not None:
            hook()
        keeper.save()  # `__init__` may have chosen random values, which callers are about to see
    except BaseException:
        store.release()  # a start that fails leaves the earlier actor working
        raise


def _unpickle(state: Pickled | None, codec: Codec, store: ActorStore) -> dict[str, Any]:
    try:
        return codec.load_state(state) if state else {}
    except Exception as error:
        raise Unreadable(
            f"{store} cannot be loaded ({type(error).__name__}: {error}), so the actor has not started. The "
            "stored state is intact. Start the actor with the classes and packages that saved it. To discard it "
            f"instead, run: {store.delete_command}"
        ) from error
