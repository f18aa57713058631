"""The tally excuses only what the failure of a client's own node explains."""

import unittest

from tests.applications.tally import Tally

MOVED = "get /files/1 : MOVED 866 127.0.0.1:7102"
OWN_NODE_FAILS = {"may_close": True, "may_time_out": True}


def passes(text, **circumstances):
    tally = Tally("client", acknowledged=1, **circumstances)
    tally.fail(text)
    return tally.passes()


class Excuses(unittest.TestCase):
    def test_only_a_cluster_client_whose_node_fails_may_report_a_redirect(self):
        assert passes(MOVED, follows_redirects=True, **OWN_NODE_FAILS)
        assert not passes(MOVED, follows_redirects=True, may_close=True)
        assert not passes(MOVED, **OWN_NODE_FAILS)

    def test_a_socket_error_needs_a_node_that_stops(self):
        assert passes("socket error on read socket", may_close=True)
        assert not passes("socket error on read socket")

    def test_no_failure_excuses_a_refusal(self):
        for text in ("TRYAGAIN deadline passed", "CLUSTERDOWN connection refused", f"UNKNOWN after {MOVED}"):
            assert not passes(text, follows_redirects=True, **OWN_NODE_FAILS), text
