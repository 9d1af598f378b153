"""Faults in real networks and shared folders. Each job must end with the rows of an undisturbed
job, and do so again when restored from its last snapshot. No rollout may start over."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

import pytest

pytest.importorskip("gymnasium", reason="the job uses parts of the demo (extra demo)")

from tests.hosts.job import PORT, HostedJob, hosts_of
from tests.hosts.network import network
from tests.kills.lost.drill import forkserver
from tests.kills.lost.processes import ROOT_VARIABLE

pytestmark = [
    pytest.mark.hosts,
    pytest.mark.timeout(600),
    pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to make network namespaces"),
]
GROUP_ID = 5000


@pytest.fixture(scope="module")
def forks(tmp_path_factory):
    with forkserver(tmp_path_factory.mktemp("forkserver"), "tests.hosts.process") as started:
        yield started


@pytest.fixture
def job_of(tmp_path, forks):
    with contextlib.ExitStack() as stack:

        def make(replicas="2x2x2", **settings):
            hosts = stack.enter_context(network(hosts_of(replicas)))
            job = HostedJob(tmp_path, hosts, forks, **settings)
            stack.callback(job.processes.kill)
            return job

        yield make


def finish(job):
    cost = job.finish()
    assert (cost.problems, cost.start_overs, cost.left_out) == ((), 0, 0)
    return cost


@pytest.mark.sampled(3)
class TestHosts:
    @pytest.mark.parametrize("deadline_s", ["", "30"], ids=["save", "save_before"])
    @pytest.mark.parametrize(("replicas", "agent"), [("2x2x2", "agent/0"), ("1x1x1", "agent")])
    def test_a_snapshot_has_the_rollouts_of_a_replaced_host(
        self, job_of, replicas, agent, deadline_s
    ):
        (job := job_of(replicas)).begin()
        job.network.hosts[agent].unplug()
        job.replace_host(agent)
        job.save(deadline_s)
        assert finish(job).tool_calls == 0

    @pytest.mark.parametrize("server", ["policy", "tools"])
    def test_agents_notice_that_a_host_that_they_call_was_replaced(self, job_of, server):
        (job := job_of("1x1x1")).begin()
        job.network.hosts[server].unplug()
        job.replace_host(server)
        job.play_turn()
        job.save()
        finish(job)

    @pytest.mark.parametrize("route", ["precopy", "prepare", "drain", "commit", "resume"])
    def test_the_job_continues_when_a_host_vanishes_in_a_save(self, job_of, route):
        (job := job_of()).begin()
        job.vanish_in_a_save("agent/0", route)
        job.play_turn()
        job.save()
        job.replace_host("agent/0")
        assert finish(job).tool_calls == 0

    @pytest.mark.parametrize("service", ["tools", "policy"])
    def test_the_rollouts_behind_a_broken_link_move(self, job_of, service):
        (job := job_of()).begin()
        hosts, healthy = job.network.hosts, job.rollouts_on("agent/1")
        hosts["agent/0"].drop_from(hosts[f"{service}/0"], hosts[f"{service}/1"])
        job.folder.allow(1)
        job.folder.save.touch()
        job.until_asked(healthy, job.folder.allowed)
        job.until_logged(f"agent/0 cannot reach {service}/")
        job.play_turn()
        job.save()
        job.network.heal()
        finish(job)

    def test_an_unreachable_data_plane_is_logged(self, job_of):
        (job := job_of("1x1x1")).begin()
        job.network.hosts["trainer"].drop_from(job.network.hosts["policy"], port=PORT)
        job.folder.allow(1)
        job.until_logged("policy cannot reach the data plane")
        job.network.heal()
        job.save()
        finish(job)

    @pytest.mark.parametrize("others", [(), ("trainer",)], ids=["all", "trainer"])
    @pytest.mark.parametrize("server", ["agent/0", "tools/0"])
    def test_a_partition_heals_after_its_rollouts_have_moved(self, job_of, server, others):
        (job := job_of()).begin()
        job.network.partition(server, *others)
        job.until_logged(f"{server} does not answer, so it is declared lost")
        job.play_turn()
        job.network.heal()
        job.until_logged(f"{server} responds again")
        job.save()
        finish(job)

    @pytest.mark.skipif(not Path("/dev/net/tun").exists(), reason="no /dev/net/tun here")
    def test_a_slow_link_causes_no_repeated_calls(self, job_of, tmp_path_factory):
        job = job_of("1x1x1")
        job.network.hosts["trainer"].delay(tmp_path_factory.mktemp("w"), delay_ms=20, jitter_ms=10)
        job.begin()
        job.save()
        cost = finish(job)
        assert (cost.turns, cost.tool_calls) == (0, 0)

    def test_clocks_may_differ(self, job_of):
        job = job_of("1x1x1")
        for name, offset in {"agent": "-1h", "tools": "+1h", "trainer": "-1d"}.items():
            job.wrappers[name] = ["faketime", "-m", "--exclude-monotonic", "-f", offset]
            job.env[name] = {"FAKETIME_FORCE_MONOTONIC_FIX": "0"}
        job.begin()
        job.save()
        job.wrappers["agent"], job.wrappers["trainer"] = job.wrappers["trainer"], []
        finish(job)

    def test_hosts_may_cache_the_shared_folder_at_paths_of_their_own(self, job_of, tmp_path):
        job = job_of("1x1x1")
        for name in (*job.folder.servers, "trainer"):
            job.network.hosts[name].mount_cached(tmp_path, view := tmp_path / f"on-{name}")
            job.env[name] = {ROOT_VARIABLE: str(view / job.folder.root.name)}
        job.begin(servers_first=True)
        job.save()
        finish(job)
        assert "aborted" not in job.processes.tail("trainer", 10_000)

    def test_hosts_may_run_as_different_users_of_one_group(self, job_of, tmp_path):
        job = job_of("1x1x1", access="group_write")
        os.chown(tmp_path, 0, GROUP_ID)
        tmp_path.chmod(0o2770)
        for name in ("events.jsonl", "allowed"):
            (tmp_path / name).touch()
            (tmp_path / name).chmod(0o660)
        # Add a delay between creating a folder and setting its mode, as a network would.
        slow = ["strace", "-f", "--seccomp-bpf", "-o", os.devnull, "-e", "trace=mkdirat,fchmod"]
        slow += ["-e", "inject=mkdirat,fchmod:delay_enter=2000"]
        # Python and this checkout may be in a private folder, so let every user read everything.
        reading = [f"--{kind}-caps=+dac_read_search" for kind in ("inh", "ambient")]
        for number, name in enumerate((*job.folder.servers, "trainer"), start=GROUP_ID + 1):
            user = [f"--reuid={number}", f"--regid={number}", f"--groups={GROUP_ID}"]
            job.wrappers[name] = [*slow * (name != "trainer"), "setpriv", *user, *reading]
        job.begin()
        for _ in range(10):
            job.save()
        finish(job)
        assert "aborted" not in job.processes.tail("trainer", 10_000)
        assert not list(job.folder.root.glob("trash_*"))
