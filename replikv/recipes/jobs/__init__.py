"""The scheduler behind ``Schedule``, which starts each run of a job in only one of the cluster's processes.

1.  Each process registers as a candidate for its jobs, and the candidates agree on an owner for each job
    (``candidates.py``). Only the owner watches the clock (``dispatcher.py``). Ownership spreads the load, but
    correctness does not depend on it.
2.  Before a run starts, a single transaction advances the next run time and creates the ``running`` key with the run's
    own lease (``runner.py``). The transaction compares the revision of the job's state, so a due run is claimed only
    once, even if several processes believe that they are the owner.
3.  No run is claimed while the ``running`` key exists. The key is deleted when the run finishes or its lease expires.
4.  The outcome is recorded together with the time of the next attempt, if there is to be one (``records.py``). If the
    run's process has died, the job's owner records the run as aborted.
5.  If a process claims a run but cannot call the function, it records that, and the run is claimed again.

``jobs/state.py`` describes the keys.
"""
