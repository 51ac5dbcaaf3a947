"""Runs the actions of `test_stateful.py` that its random sequences need not reach."""

import pytest
from clusters import KEYS, wait_until
from stateful_models import Counter, OwningCounter
from test_stateful import Lifecycle, LifecycleWithLimits, _convert_each_network_once  # noqa: F401


@pytest.mark.full
def test_evaluations_beside_training_keep_the_model():
    machine = Lifecycle()
    try:
        machine.start(replicas=1, compression="on", kind=Counter, disk=False)
        for is_evicted in (False, True):
            machine.evaluate_beside_training(list(KEYS[:3]), is_evicted)
            machine.everything_agrees()
    finally:
        machine.teardown()


@pytest.mark.full
@pytest.mark.parametrize("kind", [Counter, OwningCounter])
def test_mistakes_of_a_program_keep_the_model(kind):
    machine = Lifecycle()
    keys = list(KEYS[:3])
    actions = [
        lambda: machine.train_in_evaluation_mode(keys),
        lambda: machine.fail_after_training(keys, has_loader=False),
        machine.freeze_or_unfreeze,
        lambda: machine.train_in_evaluation_mode(keys),
        lambda: machine.fail_after_training(keys, has_loader=True),
        machine.kill_servers,
    ]
    try:
        machine.start(replicas=1, compression="on", kind=kind, disk=False)
        for action in actions:
            action()
            machine.everything_agrees()
    finally:
        machine.teardown()


@pytest.mark.full
@pytest.mark.parametrize("kind", [Counter, OwningCounter])
def test_deletions_keep_the_rest_of_the_model(kind):
    machine = Lifecycle()
    actions = [
        lambda: machine.train_what_has_arrived(list(KEYS), None, 5),
        lambda: machine.delete_rows(list(KEYS[:3])),
        machine.kill_servers,
        lambda: machine.hold_a_push_across_a_deletion(list(KEYS[2:6])),
        lambda: machine.reshard(0),
        lambda: machine.hold_a_version("pin"),
        lambda: machine.purge_rows(list(KEYS[5:9])),
        machine.promote,
        lambda: machine.restore("own", age=0),
        machine.freeze_or_unfreeze,
        lambda: machine.hold_a_push_across_a_deletion(list(KEYS[8:11])),
        lambda: machine.start_fresh(warm=True),
        lambda: machine.purge_rows(list(KEYS[10:])),
    ]
    try:
        machine.start(replicas=2, compression="on", kind=kind, disk=kind is Counter)
        for action in actions:
            action()
            machine.everything_agrees()
    finally:
        machine.teardown()


@pytest.mark.full
@pytest.mark.parametrize("replicas", [1, 2])
def test_full_and_stopped_servers_keep_the_model(replicas):
    """The random sequences need not have new keys for a full server."""
    machine = LifecycleWithLimits()
    try:
        machine.start(replicas=replicas, compression="off", kind=Counter, disk=False)
        machine.train_on_full_servers(list(KEYS))
        machine.everything_agrees()
        assert machine.stops > 0
        for index in range(2):
            machine.stop_one_server(index)
            machine.everything_agrees()
    finally:
        machine.teardown()


@pytest.mark.full
def test_actions_on_rows_on_disk_keep_the_model():
    """The random sequences need not have enough rows to fill a segment."""
    machine = Lifecycle()
    actions = [
        machine.average_stale_steps,
        lambda: machine.restore("own", age=0),
        lambda: machine.import_rows(list(KEYS[:5]), 7),
        lambda: machine.stop_servers(together=False),
    ]
    try:
        machine.start(replicas=2, compression="on", kind=Counter, disk=True)
        for action in actions:
            machine.train_and_save("own", full=False)
            machine.train(KEYS)
            wait_until(lambda: machine.cluster.metric("cold_rows") > 0)
            action()
            machine.everything_agrees()
    finally:
        machine.teardown()
