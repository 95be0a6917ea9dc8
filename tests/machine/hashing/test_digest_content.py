"""Arrays, frames and models hash by content: the same after a round trip or a read, and differently after a change."""

import pickle
import uuid
from collections.abc import Callable
from typing import Any

import pytest

import rayraft
import rayraft.testing
from rayraft.machine.hashing.content import content_digest
from rayraft.machine.hashing.digest import digest_of
from rayraft.machine.hashing.linear import linear_digest


def both_digests(value: Any) -> tuple[bytes, bytes]:
    return content_digest(value), linear_digest(value)


def check_stable_and_distinct(values: list[Any], read: Callable[[Any], Any] = repr) -> None:
    digests = [*map(both_digests, values)]
    assert [len(set(each)) for each in zip(*digests, strict=True)] == [len(values)] * 2
    for value, digest in zip(values, digests, strict=True):
        for protocol in (4, 5):
            assert both_digests(pickle.loads(pickle.dumps(value, protocol))) == digest, value
        read(value)
        assert both_digests(value) == digest, value


class Searcher:
    def __init__(self, words: list[str]) -> None:
        self.words, self.handle = words, uuid.uuid4()

    def __rayraft_digest__(self) -> Any:
        return self.words


class Library:
    def __init__(self) -> None:
        self.rows = rayraft.DiskDict[str, Searcher]()

    @rayraft.command
    def add(self, word: str) -> None:
        self.rows[word] = Searcher([word])
        self.handle = self.rows[word].handle

    def __rayraft_digest__(self) -> Any:
        return self.rows


@pytest.mark.filterwarnings("ignore")
def test_hook_decides_what_is_hashed_in_values_rows_and_the_object() -> None:
    check_stable_and_distinct([Searcher(["a"]), Searcher(["b"])])
    with rayraft.testing.Sandbox() as sandbox:
        sandbox.start(Library).add("a")
        sandbox.restart()


@pytest.mark.long
def test_arrays_hash_by_content() -> None:
    np = pytest.importorskip("numpy")
    grid = np.arange(24.0).reshape(4, 6)
    assert content_digest(grid) == content_digest(np.asfortranarray(grid)) == digest_of(grid)
    padded = [np.full(32, fill, "B").view(np.dtype("i1,f8", align=True)) for fill in (1, 2)]
    for array in padded:
        array["f0"], array["f1"] = 3, 4
    assert content_digest([padded[0], padded[0][0]]) == content_digest([padded[1], padded[1][0]])
    converted = [grid.astype(dtype) for dtype in (">i4", "q", "g", "G", "O", "U4", "M8[s]")]
    check_stable_and_distinct([grid, grid.T, grid[::2], padded[0], np.ma.masked_less(grid, 3), *converted])


@pytest.mark.long
def test_frames_hash_by_content() -> None:
    pd = pytest.importorskip("pandas")
    frame = pd.DataFrame({"a": [1, 2, 3], "text": ["x", None, "z"]})
    frame["b"] = [4, 5, 6]
    frame["kind"] = frame["text"].astype("category")
    frame["count"] = pd.array([1, None, 3], "Int64")
    frame["at"] = pd.date_range("2020-01-01", periods=3, tz="UTC")
    frame["bin"] = pd.cut(frame["a"], 2)
    assert content_digest(frame) == content_digest(frame.copy()) == content_digest(pd.concat([frame[:1], frame[1:]]))
    changed = [frame.assign(**{name: frame[name].array[::-1]}) for name in frame]
    others = [frame[::2], frame.T, frame.set_index(["text", "at"]), frame["a"], frame["a"].rename("c"), pd.DataFrame()]
    check_stable_and_distinct([frame, *changed, *others], lambda each: (repr(each), each.values, each.index.is_unique))


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
def test_tensors_modules_and_optimizers_hash_by_content() -> None:
    torch = pytest.importorskip("torch")
    grid = torch.arange(24.0).reshape(4, 6)
    views = [grid.T, grid[1], grid[:, 1], grid.bfloat16().T, grid[0, 0].expand(3), grid[:0], grid[1, 1], (grid > 3).T]
    assert content_digest(views) == content_digest([view.contiguous().clone() for view in views])
    special = [grid.to_sparse(), (grid * 2).to_sparse(), grid.to_sparse_csr(), (grid * 1j).conj(), grid.to("meta")]
    check_stable_and_distinct([grid, torch.nn.Parameter(grid), *views, *special])

    def trained(kind: str) -> Any:
        torch.manual_seed(0)
        model = torch.nn.Sequential(torch.nn.Linear(6, 2), torch.nn.BatchNorm1d(2), torch.nn.LSTM(2, 2))
        model.register_load_state_dict_post_hook(print)
        optimizer = getattr(torch.optim, kind)(model.parameters(), lr=0.1)
        scheduler = torch.optim.lr_scheduler.StepLR(optimizer, 1)
        (loss := model(grid)[0].sum()).backward()
        optimizer.step(loss.detach)
        return model.eval(), optimizer, scheduler

    assert content_digest(trained("Adam")) == content_digest(trained("Adam"))
    kinds = "SGD", "Adam", "AdamW", "RMSprop", "Adagrad", "LBFGS"
    check_stable_and_distinct([*map(trained, kinds)], lambda each: (each[0](grid), each[1].state[each[0][0].bias]))


@pytest.mark.long
@pytest.mark.filterwarnings("ignore")
def test_scikit_learn_models_hash_by_content() -> None:
    estimators = dict(pytest.importorskip("sklearn.utils").all_estimators())
    samples = pytest.importorskip("numpy").random.default_rng(0).random((40, 3))
    names = ["SGDClassifier", "RandomForestClassifier", "KNeighborsClassifier", "MLPClassifier", "SVC", "GaussianNB"]
    names += ["MiniBatchKMeans", "HistGradientBoostingClassifier", "GradientBoostingClassifier", "LogisticRegression"]
    models = [estimators[name]().fit(samples, samples[:, 0] > 0.5) for name in names]
    check_stable_and_distinct(models, lambda model: model.predict(samples))
    texts = ["red green", "green blue amber"]
    vectorizers = [estimators[name]().fit(texts) for name in ("TfidfVectorizer", "HashingVectorizer")]
    check_stable_and_distinct(vectorizers, lambda each: each.transform(texts))
    check_stable_and_distinct([each.transform(texts) for each in vectorizers], lambda matrix: matrix.max())
    assert content_digest(estimators["TfidfVectorizer"]().fit(texts)) == content_digest(vectorizers[0])


def test_generators_with_equal_states_are_equal_whatever_their_seed_sequences() -> None:
    numpy = pytest.importorskip("numpy")
    one, other = numpy.random.default_rng(1), numpy.random.default_rng(2)
    assert content_digest(one) != content_digest(other)
    other.bit_generator.state = one.bit_generator.state
    assert content_digest(one) == content_digest(other)
