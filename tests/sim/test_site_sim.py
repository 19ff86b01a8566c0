"""The operator's procedures on simulated sites, and planted bugs that must be found."""

import asyncio

import pytest

from nokv.cluster.metaroot.events import RootLeft
from tests.counts import rest_at_night
from tests.sim.seeds import first_found, run_seed
from tests.sim.site.mutants import SITE_MUTANTS
from tests.sim.site.steps import Interrupt
from tests.sim.site.story import EPISODES, SiteSim

FOUND = {
    "retired_before_the_copy": ("replace", "is said to have left"),
    "healthy_with_one_meta_root": ("lose_most", "does not survive the loss"),
    "own_copy_overlooked": ("lose_most", "the hints do not lead to healthy"),
    "source_retired_before_the_copy": ("restore", "is stopped for good, and still votes"),
}
"""For each planted bug, the episode that finds it and the violation."""
PROCEDURES = {
    "add": {"write site"},
    "replace": {"write site", "ChangeMember", "RequestRepair", "PublishRootEvent"},
    "remove": {"write site", "ChangeMember", "RequestRepair", "PublishRootEvent"},
    "move": {"AddPeer", "SwapVoters"},
    "expand": {"AddPeer", "SwapVoters"},
    "lose_most": {"stop", "replan", "RecoverRegions", "start"},
    "upgrade": {"stop", "start"},
    "promote": {"write MODE.json", "describe", "start store", "SwapVoters", "stop store"},
    "promote_here": {"write MODE.json", "describe", "start meta-root", "SwapVoters", "TransferLeader"},
    "restore": {"restore", "describe", "start store", "SwapVoters", "stop store"},
}
"""The episode of each procedure, and changes without which its seed would leave out a part of that."""


def check(seed: int, *, twice: bool = False) -> None:
    outcome = run_seed("site", seed, "", twice)
    assert outcome.report, f"{outcome.violation}{outcome.error}\nreplay: python -m tests.sim site --seeds {seed}"


def test_a_recovery_gives_the_same_trace_twice() -> None:
    check(EPISODES.index("lose_most"), twice=True)


@pytest.mark.long(ci=True)
def test_a_promotion_gives_the_same_trace_twice() -> None:
    check(EPISODES.index("promote"), twice=True)


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("episode", "is_kill"),
    [
        # A restore has the steps of a promotion, and a cancellation differs from a kill only in the clean-up.
        pytest.param(episode, is_kill, marks=pytest.mark.long(ci=is_kill and episode != "restore"))
        for episode in PROCEDURES
        for is_kill in (True, False)
    ],
)
def test_a_procedure_is_interrupted_after_each_change_and_repeated(episode: str, is_kill: bool) -> None:
    """Each interrupt gets a new site. One between two changes would leave the same state as one after the first."""
    seed = EPISODES.index(episode)
    whole = SiteSim(seed, Interrupt())
    whole.run()
    assert PROCEDURES[episode] <= set(whole.steps)
    for at in range(1, len(whole.steps) + 1):
        sim = SiteSim(seed, Interrupt(at, is_kill))
        sim.run()
        assert sim.steps[:at] == whole.steps[:at]
        assert sim.counts["killed" if is_kill else "cancelled"] == 1


@pytest.mark.parametrize("seed", rest_at_night(range(2 * len(EPISODES)), in_gate=len(EPISODES)))
def test_seeds(seed: int) -> None:
    check(seed)


@pytest.mark.long(ci=True)
def test_a_store_with_a_new_disk_does_not_hide_a_lost_majority() -> None:
    check(176)


@pytest.mark.long(ci=True)
def test_a_store_whose_new_disk_is_older_than_the_rebuilt_meta_root_knows_its_loss() -> None:
    check(23)


@pytest.mark.long(ci=True)
def test_a_recovery_continues_after_it_has_rebuilt_the_log_of_a_meta_root_that_the_machine_did_not_have() -> None:
    check(799218932)


@pytest.mark.long(ci=True)
def test_a_coordinator_does_not_continue_the_lost_log_with_the_recovered_one() -> None:
    check(799219087)


@pytest.mark.long(ci=True)
def test_a_returning_disk_fills_a_range_that_the_rebuilt_meta_root_lacks() -> None:
    check(799432811)


@pytest.mark.long(ci=True)
def test_the_hints_lead_to_the_data_that_a_move_has_left_behind_if_no_other_is_left() -> None:
    check(500657)


@pytest.mark.long(ci=True)
def test_a_recovery_advises_a_restore_if_no_disk_with_data_is_left() -> None:
    check(501132)


@pytest.mark.long(ci=True)
def test_a_region_that_still_needs_its_only_former_voter_is_not_healthy() -> None:
    check(799445257)


@pytest.mark.long(ci=True)
def test_the_status_sees_a_coordinator_that_has_started_after_the_loss_of_all_meta_roots() -> None:
    check(799457308)


@pytest.mark.long(ci=True)
def test_a_removed_meta_root_votes_until_the_others_have_applied_its_removal() -> None:
    check(799462554)


@pytest.mark.long(ci=True)
def test_a_promotion_is_resumed_after_the_check_of_another_has_held_its_address() -> None:
    check(799462345)


@pytest.mark.long(ci=True)
def test_the_check_of_a_resumed_promotion_refuses_the_calls_that_are_meant_for_its_store() -> None:
    check(900417)


class WaitingRemoval(SiteSim):
    """The removal of a meta-root is recorded while another one is down, as if its leader had failed just then."""

    async def _story(self) -> None:
        await self._begin()

        def root_of(number):
            return self.machines[number].root.server.node

        (leader,) = [number for number in (1, 2, 3) if root_of(number).leads]
        leaving, down = (self.machines[number] for number in sorted({1, 2, 3} - {leader}))
        await down.stop([down.root.name])
        await asyncio.sleep(10)  # In this virtual time, the leader misses it.
        await self.machines[leader].root.life.spawn(root_of(leader).append([RootLeft(leaving.number)]))
        await asyncio.sleep(3)
        assert any(f"removal of meta-root {leaving.number} waits" in one for one in (await self._status())["problems"])

        await down.start([down.root.name])
        await asyncio.sleep(10)
        assert leaving.number not in root_of(leader).members


@pytest.mark.long(ci=True)
def test_the_status_of_a_site_names_a_removal_that_waits_for_a_majority() -> None:
    WaitingRemoval(EPISODES.index("stop")).run()


@pytest.mark.long(ci=True)
@pytest.mark.parametrize("mutant", SITE_MUTANTS)
def test_a_planted_bug_is_found(mutant: str) -> None:
    episode, violation = FOUND[mutant]
    found = first_found("site", mutant, range(EPISODES.index(episode), 1_000, len(EPISODES)))
    assert violation in found.violation, found
