"""What the commands of a user's class depend on besides the log, which may have changed by the time of a replay."""

from rayraft.machine.checks.import_values import NAME_PREFIX, import_values
from rayraft.machine.checks.packages import InstalledPackages, UsedPackages
from rayraft.machine.instance import Instance
from rayraft.machine.outcomes import OutcomeRecorder

type LeaderVersions = tuple[int, dict[str, str]]  # a term, and the `ReplayInputs.current` versions of its leader


class ReplayInputs:
    """This node's packages, and those that the leader has logged. rayraft's own classes use none.

    ``environment`` and ``recorder`` are None until `start`, which only a node that runs a user's class calls.
    """

    def __init__(self, instance: Instance) -> None:
        self._instance = instance
        self.environment: InstalledPackages | None = None
        self.recorder: OutcomeRecorder | None = None  # notes which commands fail
        self.leader_versions: LeaderVersions | None = None  # the last in the log
        self._current: tuple[object, InstalledPackages] | None = None  # `current`, after what it was computed from
        self._changes: dict[str, str] | None = None  # by package; None until `changed_packages` computes it

    def start(self, environment: InstalledPackages) -> None:
        """Start to record outcomes, and to watch this process's imports."""
        self.environment = environment
        self.recorder = OutcomeRecorder()
        self._used_packages = UsedPackages()

    def set_leader_versions(self, versions: LeaderVersions | None) -> None:
        self.leader_versions = versions
        self._changes = None

    @property
    def current(self) -> InstalledPackages | None:
        """The ``environment``, in which each of the class's `import_values` counts as one more package."""
        if self.environment is None:
            return None
        key = self.environment, self._instance.version
        if self._current is None or self._current[0] != key:
            versions = {**self.environment.versions, **import_values(self._instance)}
            self._current = key, InstalledPackages(versions)
            self._changes = None
        return self._current[1]

    @property
    def logged_environment(self) -> InstalledPackages | None:
        """The ``environment`` of the last leader that has logged its own, or else this node's."""
        if self.environment is None or self.leader_versions is None:
            return self.environment
        _, versions = self.leader_versions
        return InstalledPackages({name: each for name, each in versions.items() if not name.startswith(NAME_PREFIX)})

    def changed_packages(self, term: int) -> str:
        """Describe the inputs that the class uses whose versions differ from those of the leader of ``term``.

        Return an empty string if there are none, or if that leader's versions are unknown.
        """
        inputs = self.current
        if inputs is None or self.leader_versions is None:
            return ""
        leader_term, versions = self.leader_versions
        if leader_term != term:
            return ""
        if self._changes is None:
            self._changes = inputs.changes_since(versions)
        if not self._changes:
            return ""
        assert self.environment is not None
        # A leader with another version of the class, or of rayraft, has not logged this node's values.
        logged_values = (inputs.versions.keys() - self.environment.versions.keys()) & versions.keys()
        used = self.used_packages() | logged_values
        return ", ".join(change for package, change in self._changes.items() if package in used)

    def used_packages(self) -> set[str]:
        """Return the packages that the class is known to use. Call this only if there is an ``environment``."""
        assert self.environment is not None
        return self._used_packages.of(self._instance.loaded_class, self.environment)
