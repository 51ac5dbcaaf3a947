"""The stub finds the mistakes that the other device tests rely on it to find."""

from concurrent.futures import ThreadPoolExecutor

import pytest
import torch

pytestmark = pytest.mark.cuda

SIZE = 1000


@pytest.fixture
def side(stub):
    """A second stream."""
    return torch.cuda.Stream()


def pinned(value):
    return torch.full([SIZE], value).pin_memory()


def test_transfers_and_waits_are_counted(stub):
    host = pinned(1.0)
    with stub.record() as seen:
        total = host.to("cuda", non_blocking=True) + torch.ones(SIZE).cuda()
        assert total.sum().item() == 2 * SIZE
    assert (seen.uploads, seen.downloads, seen.pageable, seen.waits) == (2, 1, 1, 2)
    assert [site.partition(":")[0] for site in seen.wait_sites] == ["test_stub_cuda.py"] * 2


def test_only_a_wait_for_the_latest_kernel_is_a_stall(stub):
    events = []
    for _ in range(2):
        torch.ones(SIZE, device="cuda")
        events.append(torch.cuda.current_stream().record_event())
    for event, stalls in zip(events, (0, 1), strict=True):
        with stub.record() as seen:
            event.synchronize()
        assert (seen.waits, seen.stalls) == (1, stalls)


def test_waits_count_in_the_backward_pass_but_not_in_other_threads(stub):
    values = torch.ones(SIZE, device="cuda", requires_grad=True)
    values.register_hook(lambda _: torch.cuda.synchronize())
    with stub.record() as seen, ThreadPoolExecutor() as pool:
        pool.submit(torch.cuda.synchronize).result()
        values.sum().backward()
    assert seen.waits == 1


def test_a_download_arrives_only_with_a_wait(stub):
    host = pinned(0.0).copy_(torch.ones(SIZE, device="cuda"), non_blocking=True)
    assert host.isnan().all()
    torch.cuda.current_stream().synchronize()
    assert host.eq(1).all()


def test_a_change_of_an_upload_in_flight_is_a_hazard(stub):
    host = pinned(1.0)
    host.to("cuda", non_blocking=True)
    host.zero_()
    assert "was changed while it was in flight" in stub.take_faults()


@pytest.mark.parametrize("waits", [False, True])
def test_reading_an_upload_without_waiting_for_its_stream_is_a_race(stub, side, waits):
    with side:
        values = pinned(1.0).to("cuda", non_blocking=True)
    if waits:
        torch.cuda.current_stream().wait_event(side.record_event())
    values.sum()
    assert ("may still be writing" in stub.take_faults()) != waits


@pytest.mark.parametrize("records", [False, True])
def test_reusing_memory_without_record_stream_is_a_race(stub, side, records):
    with side:
        values = torch.ones(SIZE, device="cuda")
    torch.cuda.current_stream().wait_stream(side)
    values.sum()
    if records:
        values.record_stream(torch.cuda.current_stream())
    del values
    with side:
        torch.zeros(SIZE, device="cuda")
    assert ("may still be reading" in stub.take_faults()) != records


def test_a_graph_repeats_its_kernels_and_copies_on_the_same_addresses(stub):
    source, target = pinned(0.0), pinned(0.0)
    captured = torch.full([SIZE], 2.0, device="cuda")
    factor = captured.detach()
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        target.copy_(source.to("cuda", non_blocking=True) * factor + 1, non_blocking=True)
    factor.data = torch.zeros_like(factor)
    for value in (3, 4):
        source.fill_(value)
        with stub.record() as seen:
            graph.replay()
        torch.cuda.synchronize()
        assert target.eq(2 * value + 1).all()
        assert (seen.replays, seen.uploads, seen.downloads) == (1, 1, 1)


def test_a_graph_repeats_the_backward_pass(stub):
    layer, inputs = torch.nn.Linear(3, 1).cuda(), torch.zeros(4, 3, device="cuda")
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        layer(inputs).sum().backward()
    for value in (1, 2):
        inputs.fill_(value)
        graph.replay()
        assert layer.weight.grad.tolist() == [[4 * value] * 3]


def test_a_replay_races_with_a_copy_into_its_input(stub, side):
    values, graph = torch.ones(SIZE, device="cuda"), torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        values.sum()
    torch.cuda.synchronize()
    graph.replay()
    with side:
        values.copy_(pinned(2.0), non_blocking=True)
    assert "that sum (test_stub_cuda.py" in stub.take_faults()


def test_a_capture_refuses_to_wait(stub):
    values = torch.ones(SIZE, device="cuda")
    with torch.cuda.graph(torch.cuda.CUDAGraph()):
        total = values.sum()
        with pytest.raises(RuntimeError, match="not permitted when stream is capturing"):
            total.item()
