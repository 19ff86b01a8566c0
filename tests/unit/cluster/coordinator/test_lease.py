"""When a standby competes for the lease. The simulator in tests/sim/control checks that this is safe."""

from nokv.cluster.coordinator.lease import LeaseCompetitor, LeaseTerms, LeaseView, StepKind
from nokv.cluster.metaroot.state import Lease


def test_a_standby_campaigns_after_the_holder_has_stopped_serving_and_within_the_lease():
    terms, seen_ns = LeaseTerms(ttl_ms=3000), 7_000_000_000
    standby = LeaseCompetitor("standby", "standby:1", "first", terms)
    lease = Lease("holder", "holder:1", 1, terms.ttl_ms, confirmed=True, revision=5)
    standby.observe(LeaseView(5, 1, lease, None, 1, 1), seen_ns)
    wake_ns = standby.wake_at_ns(seen_ns)
    assert terms.serve_ns < wake_ns - seen_ns < terms.ttl_ms * 1_000_000
    assert standby.decide(wake_ns - 1, 0) is None
    assert standby.decide(wake_ns, 0).kind is StepKind.CAMPAIGN
