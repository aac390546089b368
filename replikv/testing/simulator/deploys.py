"""Deployments in the style of gunicorn and Kubernetes: reloads, rollouts and scale-downs, with graceful shutdowns."""

from typing import Final

from replikv.testing.simulator.host import Host, Site
from replikv.testing.simulator.world import Script

__all__ = ["Deployer"]

_READY_S: Final = 10.0
"""How long a deployment waits for a new process before giving up."""
_HOSTS_MAX: Final = 7


class Deployer:
    """Performs deployments, one at a time."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._world = site.world
        self._random = site.world.random("deployer")
        self._busy = False

    def may_stop(self, hosts: list[Host]) -> bool:
        """Return whether these hosts may restart simultaneously.

        Hosts with disks may, unless that could leave a deleted pod as the only voter of an undisturbed cluster.
        """
        site, options = self._site, self._world.options
        voters = site.oracle.membership.voters
        is_handing_over = options.undisturbed and any(host.deleted and host.node_id in voters for host in site.hosts)
        return not (options.in_memory or is_handing_over) or self._may_delete(hosts)

    def _may_delete(self, hosts: list[Host]) -> bool:
        """Return whether these hosts may shut down simultaneously and lose their data.

        If no other faults are injected, it is enough for one other host to be ready. Otherwise the rule is stricter,
        because a fault can prevent a voter from demoting itself to a learner before it exits.
        """
        site, options = self._site, self._world.options
        if options.undisturbed:
            begun = all(record.attributes for record in site.oracle.membership.members.values())
            return begun and any(host.ready for host in site.hosts if host not in hosts)
        return len(hosts) == 1 and site.can_spare(hosts[0])

    def deploy(self, host: Host) -> None:
        """Start a random deployment that is applicable to this cluster, unless one is already in progress."""
        options, scripts = self._world.options, [self._restart()]
        if host.workers:
            scripts += [self._reload(host), self._reload(host)]
        if options.pods:
            scripts += [self._roll_out(), self._scale(), self._scale()]
        if not self._busy:
            self._world.play(self._run_exclusively(self._random.choice(scripts)))

    def _run_exclusively(self, script: Script) -> Script:
        self._busy = True
        for seconds in script:
            yield seconds
            if self._world.faults_ended:
                break
        self._busy = False

    def _restart(self) -> Script:
        """Restart several hosts at the same time, or only one if restarting several would break the quorum."""
        hosts = self._sample_hosts() if self._world.options.disposable else self._sample_hosts()[:1]
        if self.may_stop(hosts):
            self._world.counts["simultaneous restarts"] += len(hosts) > 1
            for host in hosts:
                for process in host.processes.values():
                    host.stop(process)
            yield from self._world.until(lambda: all(host.ready for host in hosts), _READY_S)

    def _reload(self, host: Host) -> Script:
        self._world.counts["reloads"] += 1
        old = host.reload()
        for process in old:
            self._world.after(self._random.choice((0.0, 0.5)), process.stop)
        yield from self._world.until(lambda: all(process.exited for process in old), _READY_S)

    def _roll_out(self) -> Script:
        """Replace each pod with a new one. The old pod stops either immediately or once the new pod is ready."""
        surges = self._random.random() < 0.7
        for old in self._site.enabled_hosts():
            if len(self._site.hosts) > _HOSTS_MAX:
                return
            new = self._site.add_host()
            new.enable()
            if surges:
                yield from self._world.until(lambda: new.ready, _READY_S)  # noqa: B023
            if self._may_delete([old]) and old.enabled:
                self._world.counts["pods rolled"] += 1
                old.delete(gracefully=True)
            yield from self._world.until(lambda: new.ready, _READY_S)  # noqa: B023

    def _scale(self) -> Script:
        """Delete several pods in quick succession, and later add the same number of new pods."""
        hosts, deleted = self._sample_hosts(), 0
        for host in hosts:
            if self._may_delete([host]) and host.enabled:
                host.delete(gracefully=True)
                deleted += 1
                yield self._random.choice((0.0, 0.01, 0.3)) * self._random.random()
        self._world.counts["simultaneous scale-downs"] += deleted > 1
        pause_s = self._random.random()
        for _ in range(deleted):
            self._world.after(pause_s, self._site.add_host().enable)
        yield pause_s

    def _sample_hosts(self) -> list[Host]:
        hosts = self._site.enabled_hosts()
        return self._random.sample(hosts, self._random.randint(1, max(1, len(hosts) - 1)))
