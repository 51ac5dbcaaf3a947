"""The private names of PyTorch behave as `downpour._base._torch_private` expects."""

import copy
import re
import runpy
import weakref
from pathlib import Path

import pytest
import torch
from torch import nn
from torch.overrides import TorchFunctionMode
from torch.torch_version import TorchVersion
from torch.utils.checkpoint import checkpoint

from downpour._base import _torch_private

ROOT = Path(__file__).parents[2]


def trace(function, *tensors):
    class Traced(nn.Module):
        def forward(self, tensors):
            return function(*tensors)

    shapes = [{0: torch.export.Dim.AUTO}] * len(tensors)
    return torch.export.export(Traced(), (list(tensors),), dynamic_shapes=[shapes], strict=False)


def test_only_persistent_workers_share_their_iterator():
    loader = torch.utils.data.DataLoader(range(2), num_workers=1, persistent_workers=True)
    assert iter(loader) is iter(loader) and _torch_private.is_reset_by_its_loader(iter(loader))
    assert not _torch_private.is_reset_by_its_loader(iter(torch.utils.data.DataLoader(range(2))))


def test_no_other_module_uses_a_private_name():
    members = {*vars(nn.Module()), "_base", "_version", "_orig_mod", "shape_env"} - {"training"}
    imports = r"\btorch[\w.]*(\.| import (.*, )?)_[A-Za-z]"
    private = re.compile(rf'{imports}|[."]({"|".join(members)})\b')
    owner = Path(_torch_private.__file__)
    for path in set(owner.parents[1].rglob("*.py")) - {owner}:
        # One of the package's own folders has the name of a tensor's member.
        source = path.read_text().replace("from downpour._base", "").replace('"_base._', "")
        assert not list(filter(private.search, source.splitlines())), path


def test_oldest_version_is_declared_tested_and_documented():
    oldest = _torch_private.OLDEST
    assert set(re.findall(r'"torch>=(.*?)"', (ROOT / "pyproject.toml").read_text())) == {oldest}
    assert f"\ntorch=={oldest}.0 " in (ROOT / "xtask/requirements/oldest.txt").read_text()
    page = ROOT / "docs/getting-started/installation.md"
    assert f"PyTorch {oldest} or later" in page.read_text()


def test_older_version_is_refused(monkeypatch):
    for version in (f"{_torch_private.OLDEST}.0a0+git1234", "2.100.0+cpu"):
        monkeypatch.setattr(torch, "__version__", TorchVersion(version))
        runpy.run_path(_torch_private.__file__)
    monkeypatch.setattr(torch, "__version__", TorchVersion("2.9.1+cpu"))
    with pytest.raises(ImportError, match=r"or later, but 2\.9\.1\+cpu is installed; run `pip"):
        runpy.run_path(_torch_private.__file__)


def test_subclasses_can_be_ignored_and_clipped_together():
    class Marked(torch.Tensor):
        pass

    weight = nn.Parameter(torch.ones(4))
    weight.grad = torch.ones(4).as_subclass(Marked)
    with _torch_private.ignoring_subclasses():
        assert type(weight.grad + 1) is torch.Tensor
    _torch_private.allow_in_foreach(Marked)
    with torch.profiler.profile() as profile:
        nn.utils.clip_grad_norm_(weight, 1.0)
    assert "aten::_foreach_norm" in {event.name for event in profile.events()}


def test_a_tensor_without_storage_shows_what_a_call_writes():
    written = []

    class Hollow(torch.Tensor):
        @classmethod
        def __torch_dispatch__(cls, func, types, args=(), kwargs=None):
            written.append(_torch_private.written_arguments(func, args, kwargs or {}))
            return args[0]

    like = torch.empty(4, 3, device="meta")[1:].T
    with torch.inference_mode():
        hollow = _torch_private.without_storage(Hollow, like, torch.device("cpu"), "is hollow")
    assert (hollow.shape, hollow.stride(), hollow.storage_offset()) == ((3, 3), (1, 3), 3)
    assert not hollow.is_inference()
    with pytest.raises(RuntimeError, match="is hollow"):
        hollow.data_ptr()
    ones = torch.ones(3, 3)
    torch.add(ones, hollow)
    ones.add_(hollow)
    torch.neg(ones, out=hollow)
    assert [list(map(id, tensors)) for tensors in written] == [[], [id(ones)], [id(hollow)]]


def test_forbidden_memory_raises_in_views_and_is_not_freed():
    # The system takes back so large a block when it is freed, which makes a read crash.
    tensor = torch.ones(2**24)
    view = tensor.detach()[1:]
    array = tensor.numpy()
    _torch_private.forbid_access(weakref.ref(tensor.untyped_storage())(), "is outdated")
    with pytest.raises(RuntimeError, match="is outdated"):
        view.sum()
    assert array.all()


def test_members_are_found_without_getattr():
    norm = nn.BatchNorm1d(2)
    norm.plain = torch.ones(1)
    for name in ("weight", "running_mean", "plain"):
        assert _torch_private.own_tensor(norm, name) is getattr(norm, name)
    assert _torch_private.own_members(nn.Sequential(norm)) == ({"0": norm}, {})
    assert list(_torch_private.own_members(norm)[1]) == ["weight", "bias"]


def test_tensors_are_joined_and_copied_together():
    matrix = nn.Parameter(torch.arange(4.0).view(2, 2).T)
    joined = _torch_private.joined([matrix, torch.tensor(7.0)])
    assert joined.tolist() == [0, 2, 1, 3, 7] and not joined.requires_grad
    assert _torch_private.joined([joined]).data_ptr() != joined.data_ptr()
    target = torch.zeros(5, dtype=torch.bfloat16)
    _torch_private.copy_all([target], [joined])
    assert target.tolist() == joined.tolist() and _torch_private.version(target) == 1


def test_blocks_are_labeled_for_a_running_profiler():
    with torch.profiler.profile() as profile, _torch_private.profiled("block"):
        pass
    assert "block" in {event.name for event in profile.events()}


def test_pytree_names_the_leaves():
    pytree = _torch_private.pytree
    paths = pytree.tree_map_with_path(lambda path, _: "".join(map(str, path)), {"a": [7]})
    assert pytree.tree_leaves(paths) == ["['a'][0]"]


def test_dispatch_mode_sees_operators():
    class Names(_torch_private.TorchDispatchMode):
        def __torch_dispatch__(self, func, types, args=(), kwargs=None):
            assert isinstance(func, _torch_private.Operator)
            seen.append(func.__name__)
            return func(*args, **(kwargs or {}))

    seen = []
    with Names():
        torch.ones(1).sigmoid()
    assert "sigmoid.default" in seen


def test_version_counts_writes():
    tensor = torch.ones(2)
    assert _torch_private.version(tensor) == 0
    tensor[:1].mul_(1)
    assert _torch_private.version(tensor) == 1


def test_view_knows_its_base():
    base = torch.ones(0)
    assert _torch_private.is_view_of(base[None][None], base)
    assert not _torch_private.is_view_of(base.clone()[None], base)
    assert _torch_private.viewed(base[None][None]) is _torch_private.viewed(base) is base


def test_checkpointing_differs_from_evaluation():
    def forward(tensor):
        seen.append(_torch_private.is_checkpointing())
        return tensor * 2

    seen = []
    tensor = torch.ones(1, requires_grad=True)
    checkpoint(forward, tensor, use_reentrant=True)
    for mode in (torch.enable_grad, torch.no_grad, torch.inference_mode):
        with mode():
            forward(tensor)
    assert seen == [True, False, False, False]


def test_compiled_module_is_unwrapped():
    module = nn.Linear(1, 1)
    compiled = torch.compile(module, backend="eager")
    assert _torch_private.uncompiled(compiled) is _torch_private.uncompiled(module) is module
    assert list(map(_torch_private.uncompiled_path, compiled.state_dict())) == ["weight", "bias"]


def test_function_is_compiled_like_a_module():
    def backend(graph, examples):
        graphs.append(graph)
        return graph

    graphs = []
    module = nn.Identity()
    for given in (module, torch.compile(module, backend=backend)):
        _torch_private.compiled_like(given, lambda tensor: tensor + 1)(torch.ones(1))
    assert len(graphs) == 1
    assert _torch_private.find_backend(backend) is backend
    assert callable(_torch_private.find_backend("eager"))


def test_compiled_function_runs_a_new_hook():
    module = nn.Tanh()
    compiled = torch.compile(lambda tensor: module(tensor), backend="eager", fullgraph=True)
    with _torch_private.noticing_new_hooks():
        assert compiled(torch.zeros(1)) == 0
    handle = module.register_forward_hook(lambda module, inputs, result: result + 1)
    assert compiled(torch.zeros(1)) == 1
    assert [list(hooks) for hooks in _torch_private.forward_hooks(module)] == [[], [handle.id]]


def test_failure_to_compile_names_its_line():
    compiled = torch.compile(lambda tensor: tensor.any() or tensor, backend="eager", fullgraph=True)
    with pytest.raises(RuntimeError) as raised:
        compiled(torch.ones(1))
    assert re.search(
        r"test_torch_private.py:\d+ \(Data", _torch_private.compile_failure(raised.value)
    )


def test_tensors_are_multiplied_together():
    products = _torch_private.multiply_each([torch.ones(1), torch.ones(2)], torch.tensor(3.0))
    assert [product.tolist() for product in products] == [[3], [3, 3]]


def test_batch_norms_are_recognized():
    norms = [nn.BatchNorm1d(1), nn.SyncBatchNorm(1), nn.InstanceNorm1d(1)]
    assert list(map(_torch_private.is_batch_norm, norms)) == [True, True, False]


@pytest.mark.parametrize("persistent", [False, True])
def test_persistent_buffers_are_recognized(persistent):
    module = nn.Module()
    module.register_buffer("mask", torch.ones(1), persistent)
    assert _torch_private.is_persistent(module, "mask") == persistent


def test_pickled_state_takes_other_parameters():
    weight = nn.Parameter(torch.ones(1))
    state = _torch_private.with_parameters(nn.Linear(1, 1).__getstate__(), {"weight": weight})
    module = nn.Module()
    module.__setstate__(state)
    assert module.weight is weight


def test_hooks_are_found():
    module = nn.Embedding(1, 1)
    for register in (
        module.register_forward_hook,
        module.register_forward_pre_hook,
        module.register_full_backward_hook,
        module.weight.register_hook,
    ):
        assert not _torch_private.has_hooks(module)
        with register(print):
            assert _torch_private.has_hooks(module)


def test_hooks_are_removed_from_a_copy():
    def hook(*arguments):
        calls.append("removed")

    calls = []
    module = nn.Identity()
    module.register_forward_pre_hook(hook)
    module.register_forward_hook(hook)
    module.register_forward_pre_hook(lambda *arguments: calls.append("kept"))
    module.register_load_state_dict_pre_hook(hook)
    module.register_load_state_dict_post_hook(hook)
    module = copy.deepcopy(module)
    _torch_private.remove_hooks(module, [hook])
    module(1)
    module.load_state_dict({})
    assert calls == ["kept"]


def test_forward_hooks_of_a_package_are_suspended():
    calls = []
    module = nn.Sequential(nn.Identity())
    module[0].register_forward_pre_hook(lambda *_: calls.append("before"))
    module.register_forward_hook(lambda *_: calls.append("after"))
    for package in (__name__, "another"):
        with _torch_private.without_forward_hooks(module, package):
            module(1)
    module(1)
    assert calls == ["before", "after"] * 2


def test_hooks_before_a_load_can_be_run():
    calls = []
    module = nn.Identity()
    module.register_load_state_dict_pre_hook(lambda *arguments: calls.append(arguments))
    module.load_state_dict({})
    _torch_private.run_load_hooks(module, *calls[0][1:])
    assert calls == [calls[0]] * 2


def test_module_calls_its_private_methods():
    class Watched(nn.Module):
        def _apply(self, *args, **kwargs):
            calls.append("apply")

        def _save_to_state_dict(self, destination, prefix, keep_vars):
            destination[prefix + "entry"] = 1

        def _load_from_state_dict(self, state_dict, prefix, *args):
            *_, missing, _, errors = args
            missing.append("absent")
            errors.append(f"refused {list(state_dict)}")

    calls = []
    model = nn.Sequential(Watched()).double()
    assert calls == ["apply"]
    with pytest.raises(RuntimeError, match=r"(?s)Missing.*absent.*refused \['0.entry'\]"):
        model.load_state_dict(model.state_dict())


def test_unscaling_is_recognized():
    class Watching(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, func, types, args=(), kwargs=None):
            if _torch_private.is_unscaling(func):
                calls.append(args[0])
            return func(*args, **(kwargs or {}))

    calls = []
    weight = nn.Parameter(torch.ones(1))
    scaler = torch.amp.GradScaler("cpu")
    scaler.scale(weight).backward()
    with Watching():
        scaler.unscale_(torch.optim.SGD([weight]))
    assert calls == [[weight.grad]]


def test_scaler_leaves_an_overflow_to_the_optimizer():
    class Scaling(torch.optim.SGD):
        _step_supports_amp_scaling = True

        def step(self):
            return bool(self.found_inf), float(self.grad_scale)

    weight = nn.Parameter(torch.ones(1))
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    scaler.scale(weight * torch.inf).backward()
    assert scaler.step(Scaling([weight])) == (True, 4.0)


def test_optimizer_tells_its_scaler_of_an_overflow():
    class Overflowing(torch.optim.SGD):
        _step_supports_amp_scaling = True

        def step(self):
            _torch_private.note_overflow()

    weight = nn.Parameter(torch.ones(1))
    scaler = torch.amp.GradScaler("cpu", init_scale=4.0)
    scaler.scale(weight.sum()).backward()
    scaler.step(Overflowing([weight]))
    scaler.update()
    assert scaler.get_scale() == 2.0


def test_clipping_is_recognized_by_the_parameter_that_it_reads():
    class Watched(nn.Parameter):
        @property
        def grad(self):
            seen.append(_torch_private.is_called_by_clipping())

    seen = []
    weight = Watched(torch.ones(1))
    assert weight.grad is None
    nn.utils.clip_grad_norm_([weight], 1.0)
    assert seen[:2] == [False, True]
    nn.utils.clip_grad_norm_([weight], float("inf"))
    assert not seen[-1]


def test_an_initializer_is_recognized_by_the_size_that_it_reads():
    class Watched(nn.Parameter):
        def numel(self):
            seen.append(_torch_private.is_called_by_initializer())
            return 0

    seen = []
    weight = Watched(torch.ones(0, 2))
    weight.numel()
    nn.init.orthogonal_(weight)
    assert seen == [False, True]


def test_assumption_joins_two_sizes():
    def forward(first, second):
        _torch_private.assume(first.shape[0] == second.shape[0])
        assert str(first.shape[0]) == str(second.shape[0])
        return first + 1

    trace(forward, torch.ones(4), torch.ones(4))


def test_mask_check_of_a_transformer_is_recognized():
    class Branches(TorchFunctionMode):
        def __torch_function__(self, func, types, args=(), kwargs=None):
            if _torch_private.is_mask_check(func):
                seen.append(func.__name__)
            return func(*args, **(kwargs or {}))

    seen = []
    encoder = nn.TransformerEncoder(nn.TransformerEncoderLayer(2, 2, 2, batch_first=True), 1)
    with Branches():
        bool(encoder.eval()(torch.ones(1, 2, 2), torch.zeros(2, 2), torch.zeros(1, 2)).any())
    assert seen == ["__bool__"]


def test_autocast_of_a_trace_is_disabled():
    matrix = torch.ones(4, 2)
    program = trace(torch.autocast("cpu")(lambda rows: rows @ rows.T), matrix)
    assert program.module()([matrix]).dtype == torch.bfloat16
    _torch_private.disable_autocast(program)
    assert program.module()([matrix]).dtype == torch.float32


def test_guard_has_the_line_of_its_branch():
    def forward(tensor):
        guards = _torch_private.Guards(tensor.shape[0])
        assert tensor.shape[0] < 1000
        assert tensor.shape[0] < 10
        assert guards.new_violation([2, 100]).line == "assert tensor.shape[0] < 10"
        assert guards.new_violation([2, 100]) is None
        square = tensor.view(2, 2)
        assert guards.new_violation([2]) is not None
        return square

    trace(forward, torch.ones(4))


@pytest.mark.cuda
def test_cuda_reports_its_start_and_its_contexts():
    used = torch.ones(1, device="cuda").device.index
    calls = []
    _torch_private.when_cuda_starts(lambda: calls.append(_torch_private.has_used_gpu(used)))
    assert calls == [True]
