"""The ready models keep a GPU busy."""

import pytest
import ready_models

pytestmark = pytest.mark.cuda


@pytest.mark.parametrize("name", ready_models.NAMES)
def test_a_step_waits_only_for_the_step_before_it(stub, job, name):
    steps = ready_models.record_fit(stub, job, name, steps=3, batch_size=16, tables=5)
    assert len(steps) == 3
    for step in steps:
        assert step.waits <= 1 and step.stalls == 0, step.wait_sites
        assert (step.pageable, step.hazards, step.races) == (0, 0, 0)
