"""After a write of a field's own type, another process has an equal value, even if it runs the last release."""

import pytest
from harness.release_process import CURRENT, ReleaseProcess
from programs.random_settings import CLASSES, bind_case
from support.releases import LATEST, source_of

from replikv.blocking import Cluster
from replikv.demo.ports import free_ports


@pytest.mark.parametrize(
    ("release", "seeds"),
    [
        pytest.param(None, range(25), marks=pytest.mark.slow),
        pytest.param(LATEST, range(50), marks=pytest.mark.long),
        pytest.param(None, range(25, 500), marks=pytest.mark.long),
    ],
)
def test_another_process_reads_any_written_value_as_an_equal_one(release, seeds):
    source = source_of(release) if release else CURRENT
    own, other = (f"127.0.0.1:{port}" for port in free_ports(2))
    with (
        Cluster("a", members={"a": own}) as cluster,
        ReleaseProcess("random_settings.py", source, node_id="b", address=other, join=[own], learner=True) as reader,
    ):
        for library in CLASSES:
            for seed in seeds:
                _, value = bind_case(cluster, library, seed)
                cluster.store[f"{library}/{seed}/field"] = value
                assert reader.request(library=library, seed=seed)["is_equal"], (library, seed, value)
