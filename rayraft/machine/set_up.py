"""Give each process the settings that the class's constructor makes, by running it on a throwaway object."""

import copy

from rayraft.errors import ClassNotLoadable
from rayraft.machine.code.classes import LoadedClass
from rayraft.machine.instance import Instance, describe_constructor_error
from rayraft.machine.pickling.recursion import dumps
from rayraft.machine.pickling.unpickling import loads
from rayraft.machine.sharding.attributes.initial import scratch_work
from rayraft.util.annotations import signature_of


def set_up_process(instance: Instance) -> None:
    """Replace the settings of any other version of the class with those of the current one. Raise ClassNotLoadable."""
    process = instance.process_settings
    if not instance.needs_set_up:
        process.undo()
    elif process.source != (instance.cls, instance.version):
        with scratch_work(instance), process.replacing(instance.cls, instance.version):
            construct_throwaway(instance, instance.loaded_class)


def construct_throwaway(instance: Instance, loaded: LoadedClass) -> None:
    """Run the constructor of ``loaded``, or that of the first class if the group's arguments no longer fit it."""
    arguments = instance.constructor.args, instance.constructor.keywords
    try:
        args, kwargs = loads(dumps(arguments), loaded.names)
        signature_of(loaded.cls).bind(*args, **kwargs)
    except Exception:  # unpickling may raise anything
        loaded = instance.initial_class
        args, kwargs = copy.deepcopy(arguments)
    try:
        with loaded.using_stored_modules():
            loaded.cls(*args, **kwargs)
    except Exception as error:
        raise ClassNotLoadable(
            f"{loaded.cls.__name__}.__init__ sets up logging, the environment or the decimal context, so it runs in "
            f"every node process, but here it has raised {describe_constructor_error(error)}. Provide what it needs on "
            "every machine, or correct it, and start the group with the corrected class"
        ) from error
