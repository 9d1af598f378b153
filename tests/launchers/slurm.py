"""A Slurm cluster of one node, on which the partition `high` preempts `low`."""

import contextlib
import os
import socket
import subprocess
import sys
import time

from quiesce.demo.processes import free_ports

CONFIGURATION = """
ClusterName=test
SlurmctldHost={host}(127.0.0.1)
SlurmctldPort={ports[0]}
SlurmdPort={ports[1]}
AuthType=auth/none
CredType=cred/none
AuthInfo=cred_expire=30
StateSaveLocation={folder}/state
SlurmdSpoolDir={folder}/spool
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/slurmd.pid
MailProg=/bin/true
ProctrackType=proctrack/linuxproc
SelectType=select/linear
SchedulerParameters=sched_interval=1,batch_sched_delay=0
SlurmdParameters=config_overrides
MessageTimeout=100
KillWait=300
PreemptType=preempt/partition_prio
PreemptMode=REQUEUE
NodeName=node NodeHostname={host} NodeAddr=127.0.0.1 CPUs=4 RealMemory=16384
PartitionName=low Nodes=node PriorityTier=1 GraceTime=300 Default=YES
PartitionName=high Nodes=node PriorityTier=2
"""


class Slurm:
    def __init__(self, folder):
        self._folder, self._daemons = folder, []
        self._environment = os.environ | {
            "SLURM_CONF": f"{folder}/slurm.conf",
            "PATH": f"{sys.prefix}/bin:{os.environ['PATH']}:/usr/sbin",
        }

    def run(self, *command, cwd=None):
        cwd = cwd or self._folder
        return subprocess.check_output(command, cwd=cwd, env=self._environment, text=True).strip()

    def field(self, job, name):
        return self.run("squeue", "--noheader", "--states=all", f"--jobs={job}", f"--Format={name}")

    def wait_until(self, condition):
        while not condition():
            assert all(daemon.poll() is None for daemon in self._daemons)
            time.sleep(0.5)

    def wait_for_end(self, job):
        """Wait until the job has no process left, and return its state."""
        while (state := self.field(job, "State")) in ("RUNNING", "COMPLETING"):
            time.sleep(0.5)
        return state

    @contextlib.contextmanager
    def running(self):
        host = socket.gethostname().partition(".")[0]
        text = CONFIGURATION.format(host=host, ports=free_ports(2), folder=self._folder)
        (self._folder / "slurm.conf").write_text(text)
        with contextlib.ExitStack() as stack:
            for command in (["slurmctld", "-D"], ["slurmd", "-D", "-N", "node"]):
                daemon = subprocess.Popen(command, cwd=self._folder, env=self._environment)
                self._daemons.append(stack.enter_context(daemon))
                stack.callback(daemon.kill)
            self.wait_until(lambda: self.run("sinfo", "--noheader", "--format=%T") == "idle")
            try:
                yield self
            finally:
                self.run("scancel", "--me")
                self.wait_until(lambda: not self.run("squeue", "--noheader"))
