"""Drives the console in headless Chromium, on a cluster of four nodes that fail one after the other."""

import argparse
import base64
import binascii
import json
import os
import re
import shutil
import socket
import subprocess
import tempfile
from contextlib import ExitStack
from pathlib import Path

from playwright.sync_api import expect, sync_playwright

from benches.local_cluster import PATIENCE_S, Node, unused_ports
from tests.libraries.cluster import Cluster

MARKUP = "<img src=x onerror=console.error(1)>"
PAGES = ("Overview", "Events", "Nodes", "Shards", "Metrics", "Moves", "Alarms", "Top", "Slow log", "Hot keys", "Locks", "Browse", "Keys")
ORDER_TO_NODE_3 = "Transfer the leadership of shard 0 to node 3. Accepteddefault127.0.0.1, via node 3"
DESKTOP = {"width": 1280, "height": 720}
# The browser resolves no name, so it reaches only the nodes.
BROWSER_FLAGS = ["--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]


class Console:
    def __init__(self, page, cluster, screenshots):
        self.screenshots = screenshots
        self.page, self.cluster, self.errors = page, cluster, []
        self.main, self.dialog = page.locator("main"), page.get_by_role("dialog")
        page.set_default_timeout(PATIENCE_S * 1000)
        page.on("pageerror", lambda error: self.errors.append(str(error)))
        page.on("console", lambda line: self.errors.append(line.text) if line.type == "error" else None)

    def get(self, path):
        return json.loads(self.cluster.entry.request(path))

    def call(self, *args, database=0, **reply):
        encoded = [base64.b64encode(arg if isinstance(arg, bytes) else arg.encode()).decode() for arg in args]
        answer = json.loads(self.cluster.entry.request("/call", {"args_base64": encoded, "database": database}))
        assert answer == {"reply": reply or {"status": "OK"}}, answer

    def findings(self):
        return self.main.locator(".finding")

    def screenshot(self, name):
        if self.screenshots:
            self.page.screenshot(path=self.screenshots / f"{name}.png", full_page=True)

    def card(self, title):
        return self.main.locator("section", has=self.page.get_by_role("heading", name=title))

    def scan(self, pattern, database):
        self.page.select_option("[name=database]", str(database))
        self.page.fill("[name=pattern]", pattern)
        self.page.keyboard.press("Enter")

    def open(self, title):
        self.page.locator("nav a", has_text=re.compile(title)).press("Enter")
        expect(self.page.locator("h1")).to_have_text(title)

    def button(self, name):
        return self.main.get_by_role("button", name=name, exact=True)

    def shows(self, text):
        expect(self.main).to_contain_text(text)

    def look_up(self, key, encoding="Text"):
        self.page.select_option("[name=encoding]", encoding)
        self.page.fill("[name=key]", key)
        self.page.keyboard.press("Enter")

    def plan(self, name, text):
        self.button(name).press("Enter")
        expect(self.dialog).to_contain_text(text)

    def confirm(self):
        self.dialog.locator(".primary:enabled").press("Enter")
        self.shows("Accepted at")

    def sign_in(self, user, password):
        self.page.fill("[name=user]", user)
        self.page.fill("[name=password]", password)
        self.page.keyboard.press("Enter")


def the_overview_names_the_failures_survived_and_the_last_backup(ui):
    expect(ui.main.locator(".verdict dd")).to_have_text(["1 node failure", "None recorded"])
    ui.cluster.wait("node 4 to get its replicas", lambda: not ui.get("/admin/placement")["moves"])
    with tempfile.TemporaryDirectory() as directory:
        command = [ui.cluster.binary, "backup", "create", f"{directory}/backup", "--addr", ui.cluster.entry.address["grpc"]]
        subprocess.run(command, env={}, check=True, stdout=subprocess.DEVNULL)
    expect(ui.main.locator(".verdict dd").last).to_have_text(re.compile(r"\d+ s ago"))
    ui.screenshot("overview-healthy")


def a_full_disk_is_one_finding_that_says_to_free_space(ui):
    disk = ui.cluster.nodes[3].data
    if not disk.is_mount():
        print("skipped: the full disk (the test may not mount one)")
        return
    with tempfile.TemporaryFile(dir=disk) as other:
        os.posix_fallocate(other.fileno(), 0, shutil.disk_usage(disk).free - (1 << 20))
        expect(ui.findings().locator("h3")).to_have_text(["The disk is full on node 4"])
        expect(ui.findings()).to_contain_text("Free space on the disk")
        ui.screenshot("overview-full-disk")
        ui.open("Nodes")
        row = ui.main.locator("tr", has_text="Node 4")
        expect(row.locator("[data-name=Disk]")).to_have_text(re.compile(r"(99|100)[\d.]*%.* free"))
        expect(row.locator("[data-name=CPU]")).to_have_text(re.compile(r"\d+%of [\d.]+ cores?"))
        ui.screenshot("nodes")
    ui.open("Overview")
    expect(ui.findings()).to_have_count(0)


def a_node_without_cpu_and_disk_figures_keeps_its_warnings(ui):
    status = ui.get("/admin/cluster/status")
    node = status["nodes"][1]
    node["counters"] = {name: value for name, value in node["counters"].items() if not name.startswith(("cpu_", "disk_"))}
    node["warnings"] = node["refuses_writes"] = ["writes to shard 0 are refused"]
    ui.page.route("**/admin/cluster/status", lambda route: route.fulfill(json=status))
    expect(ui.findings().locator("h3")).to_have_text(["Node 2 refuses writes"])
    ui.open("Nodes")
    expect(ui.main.locator("tr", has_text="Node 2").locator("[data-name=CPU], [data-name=Disk]")).to_have_text(["\u2013"] * 2)
    ui.page.unroute("**/admin/cluster/status")


def keys_and_values_stay_as_they_are(ui):
    ui.open("Keys")
    for key, value, shown in [
        ("..", "18446744073709551615", "18446744073709551615"),
        ("a/b?c#d%", "left\u202eright", r"left\u{202e}right"),
        ("long", "€" * 6000, "€" * 5461),
        (MARKUP, MARKUP, MARKUP),
    ]:
        ui.call("SET", key, value)
        ui.look_up(key)
        expect(ui.main.locator("pre")).to_have_text(shown)
        expect(ui.main.locator("h2 code")).to_have_text(key)
    expect(ui.main.locator("img")).to_have_count(0)
    ui.call("SET", b"\0\xff{a}", b"\xfe\0A")
    ui.look_up("00 FF 7b617d", "Hex")
    ui.shows("fe 00 41")
    ui.shows(f"{binascii.crc_hqx(b'a', 0) % 16384}, in shard")
    ui.shows(ui.get("/cache/%00%FF%7Ba%7D")["version_str"])
    ui.look_up("0", "Hex")
    ui.shows("not hex")
    ui.look_up("absent")
    ui.shows("No such key")
    ui.open("Hot keys")
    ui.shows("Busiest prefixes")
    ui.open("Slow log")
    ui.shows(MARKUP)
    expect(ui.main.locator("img")).to_have_count(0)


def collections_show_their_first_elements_as_text(ui):
    ui.open("Keys")
    ui.call("HSET", "hash", MARKUP, b"\xff\0", "long", "€" * 100, integer=2)
    ui.call("SADD", "set", "left\u202eright", integer=1)
    ui.call("ZADD", "zset", "inf", MARKUP, "0.1", "low", integer=2)
    ui.call("XADD", "stream", "1-2", "a", MARKUP, "b", "2", value="1-2")
    ui.call("RPUSH", "list", *(f"e{n}" for n in range(200)), integer=200)
    for key, title, length, cells in [
        ("hash", "Hash", 2, [MARKUP, "hex ff 00", "long", "€" * 85 + "…"]),
        ("set", "Set", 1, [r"left\u{202e}right"]),
        ("zset", "Sorted set", 2, ["low", "0.1", MARKUP, "inf"]),
        ("stream", "Stream", 1, ["1-2", f"a: {MARKUP}\nb: 2"]),
        ("list", "List", 200, [cell for n in range(50) for cell in (str(n), f"e{n}")]),
    ]:
        ui.look_up(key)
        expect(ui.main.locator("td")).to_have_text(cells)
        assert ui.main.locator("dd").all_inner_texts()[:2] == [title, str(length)]
        expect(ui.main.locator("img")).to_have_count(0)
    ui.shows("The first 50 of 200 elements")


def documents_and_filters_are_shown(ui):
    ui.open("Keys")
    document = {"name": MARKUP, "id": 2**63 - 1, "items": [1.5, None]}
    ui.call("JSON.SET", "document", "$", json.dumps(document))
    ui.look_up("document")
    expect(ui.main.locator("pre")).to_have_text(json.dumps(document, indent=2))
    assert ui.main.locator("dd").all_inner_texts()[0] == "JSON"
    expect(ui.main.locator("img")).to_have_count(0)
    ui.call("JSON.SET", "long document", "$", json.dumps(["€"] * 100_000))
    ui.look_up("long document")
    ui.shows("These are the first")
    ui.call("BF.RESERVE", "filter", "0.01", "500", "NONSCALING")
    ui.look_up("filter")
    ui.shows("Bloom filter")
    cells = ui.main.locator("td").all_inner_texts()
    assert cells[:2] + cells[-2:] == ["Capacity", "500", "Expansion rate", "None"], cells


def names_in_a_scan_stay_text_and_lead_to_their_keys(ui):
    ui.call("MSET", MARKUP + ":1", "x" * 300, b"\xff[*\0:a", "binary" * 30, b"\xff[b\0:a", "x" * 90, "a\u202e\nb", "x", database=15)
    ui.open("Browse")
    ui.scan("", 15)
    names = [MARKUP + ":1", r"\xff[*\x00:a", r"\xff[b\x00:a", r"a\u{202e}\x0ab"]
    expect(ui.card("Largest keys").locator("code")).to_have_text(names)
    expect(ui.main.locator("img")).to_have_count(0)
    ui.screenshot("browse-odd-keys")
    ui.button(r"\xff[*\x00:").click()
    ui.shows("Complete 1 key,")
    ui.card("Largest keys").get_by_role("button").click()
    expect(ui.main.locator("pre")).to_have_text("binary" * 30)
    expect(ui.main.locator("[name=database]")).to_have_value("15")
    ui.screenshot("key")
    ui.open("Browse")
    ui.scan("absent*", 15)
    ui.shows("No key matches")


def locks_stay_text_and_a_break_spares_the_next_holder(ui):
    def call(*args):
        encoded = [base64.b64encode(arg if isinstance(arg, bytes) else str(arg).encode()).decode() for arg in args]
        return json.loads(ui.cluster.entry.request("/call", {"args_base64": encoded, "database": 14}))["reply"]["integer"]

    odd = b"\xff\n" + MARKUP.encode()
    shown = r"\xff\n" + MARKUP
    tokens = {key: call("LOCK.ACQUIRE", key, MARKUP, 600_000) for key in [odd, *(f"job:{at:03}" for at in range(100))]}
    ui.open("Locks")
    ui.shows("100 locks")
    ui.button("Next").click()
    expect(ui.main.locator("code")).to_have_text([shown, MARKUP])
    ui.plan(f"Break {shown}", f"{MARKUP} loses {shown}")
    expect(ui.page.locator("main img, dialog img")).to_have_count(0)
    ui.screenshot("locks")
    ui.confirm()
    assert int(call("LOCK.RENEW", odd, MARKUP, tokens[odd], 1000)) == 0
    ui.page.fill("[name=prefix]", "job:007")
    ui.page.press("[name=prefix]", "Enter")
    ui.shows("1 lock")
    ui.plan("Break job:007", str(tokens["job:007"]))
    call("LOCK.RELEASE", "job:007", MARKUP, tokens["job:007"])
    token = call("LOCK.ACQUIRE", "job:007", "next", 600_000)
    ui.dialog.locator(".primary:enabled").press("Enter")
    expect(ui.dialog).to_contain_text("This token no longer holds the lock. Nothing was changed.")
    ui.page.keyboard.press("Escape")
    assert int(call("LOCK.RELEASE", "job:007", "next", token)) == 1
    ui.call("FLUSHDB", database=14)
    ui.shows("No lock is held")


def a_scan_is_a_sample_until_it_is_complete(ui):
    for prefix, thousands, value in [("session:eu", 14, "s"), ("session:us", 7, "s"), ("page", 2, "p" * 200), ("user", 1, "u")]:
        for thousand in range(thousands):
            ui.call("MSET", *(arg for n in range(1000) for arg in (f"{prefix}:{thousand}{n:03}", value)), database=3)
    ui.call("RPUSH", "queue:mail", *["m" * 100] * 1000, database=3, integer=1000)
    ui.open("Browse")
    ui.scan("*", 3)
    expect(ui.button("Scan the rest")).to_be_visible()
    ui.shows("The rest may hold larger keys")
    expect(ui.main.locator(".extent a")).to_have_attribute("href", "#top")
    ui.screenshot("browse-sample")
    ui.button("Scan the rest").click()
    ui.shows("Complete 24,001 keys")
    prefixes = ui.card("Largest prefixes")
    expect(prefixes.locator("code")).to_have_text(["session:", "page:", "queue:", "user:"])
    expect(prefixes.locator("[data-name=Keys]")).to_have_text(["21,000", "2,000", "1", "1,000"])
    expect(ui.card("Largest keys").locator("tbody tr").first).to_contain_text("queue:maillist")
    ui.button("Next").click()
    ui.shows("26 to 50 of the first 1,000")
    ui.screenshot("browse")
    ui.button("session:").click()
    expect(prefixes.locator("code")).to_have_text(["session:eu:", "session:us:"])
    expect(ui.main.locator("[name=pattern]")).to_have_value("session:*")
    kept = ui.page.evaluate("""async () => {
        const { addKeys, newTally } = await import("./console/key_tally.js");
        const tally = newTally(new Uint8Array());
        addKeys(tally, Array.from({ length: 10007 }, (_, n) => ({ key: `${n}:`, bytes: n })));
        return [tally.prefixes.size, tally.untracked.keys, tally.listed.length, tally.largest[0].bytes];
    }""")
    assert kept == [10000, 7, 1000, 10006], kept
    expect(ui.button("Scan the rest")).to_be_visible()
    ui.call("FLUSHDB", database=3)


def top_names_a_script_its_client_and_a_large_key_as_text(ui):
    name, script = "<img/src=x>", f"--[[{MARKUP}]] for i = 1, 1e6 do end return 1"
    key = MARKUP.encode() + b":\xff"
    ui.call("RPUSH", key, *(f"{n:01000}" for n in range(500)), database=5, integer=500)
    # At another node than that of the console.
    with socket.create_connection(("127.0.0.1", ui.cluster.nodes[1].port["resp"]), PATIENCE_S) as client, client.makefile("rb") as replies:
        client.sendall(f"CLIENT SETNAME {name}\r\nEVAL '{script}' 1 k\r\n".encode())
        assert [replies.readline(), replies.readline()] == [b"+OK\r\n", b":1\r\n"]
    ui.open("Top")
    expect(ui.card("Scripts").locator("code").first).to_contain_text(MARKUP)
    expect(ui.card("Commands")).to_contain_text("eval")
    expect(ui.card("Clients")).to_contain_text(name)
    expect(ui.card("Largest prefixes").locator("code").first).to_have_text(MARKUP + ":")
    expect(ui.main.locator("img")).to_have_count(0)
    ui.screenshot("top")
    ui.card("Largest keys").get_by_role("button").first.click()
    ui.shows("The first 50 of 500 elements")
    ui.call("FLUSHDB", database=5)
    ui.page.goto(f"http://{ui.cluster.nodes[1].address['http']}/console#slowlog")
    entry = ui.main.locator("tr", has_text=name).filter(has_text=re.compile("eval", re.IGNORECASE))
    expect(entry.locator("[data-name=Ran], [data-name=Waited]")).to_have_text([re.compile(r"\d m?s"), re.compile(r"\d")])
    expect(ui.main.locator("img")).to_have_count(0)
    ui.screenshot("slow-log")
    ui.page.goto(f"http://{ui.cluster.entry.address['http']}/")


def rates_include_other_nodes_and_keep_the_focus(ui):
    ui.open("Nodes")
    ui.button("Drain node 2").focus()
    cell = ui.main.locator("tr", has_text="Node 2").locator("[data-name='Ops/s']")
    ui.cluster.wait("a rate", lambda: ui.cluster.nodes[1].request("/cache/long") and re.search("[1-9]", cell.inner_text()))
    expect(ui.button("Drain node 2")).to_be_focused()
    figures = ui.page.evaluate("""async () => {
        const { latency, rate } = await import("./console/history.js");
        const before = { time_unix_ms: 0, requests: 0, latency_buckets: [] };
        const now = { time_unix_ms: 2000, requests: 100, latency_buckets: [[100, 50], [200, 100]] };
        const readings = [{ now, before }, { now, before }, { now, before: null }];
        return [rate(readings, "requests"), latency(readings, 0.75)];
    }""")
    assert figures == [100, 150], figures


def a_resize_is_shown_until_it_ends(ui):
    def set_replicas(*args):
        command = [ui.cluster.binary, "replicas", "set", *args, "--addr", ui.cluster.entry.address["grpc"]]
        return subprocess.run(command, env={}, check=False, stdout=subprocess.DEVNULL).returncode

    ui.cluster.wait("node 4 to get its replicas", lambda: not ui.get("/admin/placement")["moves"])
    assert set_replicas("5") != 0
    assert set_replicas("1") == 0
    # The growth cannot end without node 4.
    ui.cluster.nodes[3].kill()
    assert set_replicas("3", "--no-wait") == 0
    ui.open("Moves")
    resize = ui.card("Resize to 3 replicas")
    expect(resize).to_contain_text(re.compile("[0-3] of 4.*Add nodes [1-3] and 4Waits for node 4"))
    expect(ui.page.locator("nav a", has_text="Moves")).to_contain_text("active")
    expect(resize).not_to_contain_text("Copying")
    ui.screenshot("moves-resize")
    ui.cluster.launch(ui.cluster.nodes[3])
    ui.shows("No replica is moving")
    expect(resize).to_have_count(0)
    ui.open("Nodes")


def a_drain_waits_for_its_confirmation(ui):
    ui.cluster.wait("node 4 to get its replicas", lambda: not ui.get("/admin/placement")["moves"])
    ui.plan("Drain node 4", "node 4 → node")
    ui.page.keyboard.press("Escape")
    expect(ui.button("Drain node 4")).to_be_focused()
    assert ui.get("/admin/nodes")["nodes"][3]["state"] == "member"
    ui.plan("Drain node 4", "would move")
    ui.confirm()
    expect(ui.main.locator("tr", has_text="Node 4")).to_contain_text("Drained")
    assert ui.get("/admin/nodes")["nodes"][3]["holds"] == 0


def transfer_rebalance_and_add_a_shard(ui):
    ui.open("Shards")
    ui.plan("Transfer the leadership of shard 0", "would move")
    (target,) = ui.dialog.locator("select").select_option(index=ui.dialog.locator("option").count() - 1)
    ui.confirm()
    ui.cluster.wait("the transfer", lambda: ui.get("/status")["table"]["shards"][0]["replicas"][0]["node"] == int(target))
    ui.open("Nodes")
    ui.plan("Rebalance", "would move")
    ui.confirm()
    ui.open("Shards")
    ui.plan("Add a shard", "nodes 1, 2 and 3. 4,096 slots would migrate")
    ui.confirm()
    expect(ui.main.locator("tr", has_text="Shard 3")).to_contain_text("4,096")
    expect(ui.main.locator(".ring .owned")).to_have_count(4)


def a_killed_node_is_shown_and_no_error_is_logged(ui):
    ui.cluster.nodes[2].request("/admin/leaders", {"shard": 0, "node": 3})
    ui.open("Events")
    ui.shows(ORDER_TO_NODE_3)
    ui.cluster.wait("node 3 to lead", lambda: ui.get("/admin/cluster/status")["shards"][0]["leader"] == 3)
    ui.cluster.wait("three samples", lambda: len(ui.get("/admin/history")["samples"]) >= 3)
    ui.cluster.nodes[2].kill()
    ui.page.set_viewport_size({"width": 360, "height": 700})
    ui.open("Overview")
    expect(ui.findings().first).to_contain_text(re.compile("^No answer from node 3.*As a result: .*Replicas are missing"))
    ui.shows("Degraded")
    ui.shows("No node failure")
    for title in PAGES:
        ui.open(title)
        assert ui.page.evaluate("document.documentElement.scrollWidth") <= 360, f"{title} is too wide"
        ui.screenshot(f"narrow-{title.lower().replace(' ', '-')}")
    ui.page.set_viewport_size(DESKTOP)
    assert ui.errors == []


def a_fresh_page_shows_the_past_of_the_killed_node(ui):
    ui.open("Metrics")
    ui.page.reload()
    for title in ("Process memory", "Operations per second, by node"):
        expect(ui.card(title).locator("path.line").nth(2)).to_have_attribute("d", re.compile("L"))
    ui.screenshot("metrics")
    ui.open("Events")
    for text in (
        "Node 4 joined the cluster", "moved a replica from node 4", "Shard 3 was added", "The migration of slots ended",
        "Node 1 lost its connection to node 3", ", after node 3", "Flush database 3. Done",
        "Plan to drain node 4. Dry run", "Drain node 4. Accepted", "Set the replica count to 5. Rejected", "5 replicas need 5 nodes",
    ):
        ui.shows(text)
    ui.screenshot("events")
    ui.button("Orders").click()
    expect(ui.main).not_to_contain_text("joined")
    ui.shows(ORDER_TO_NODE_3)
    ui.cluster.wait("the controller", lambda: ui.get("/admin/cluster/status")["controller"]["leader"])
    ui.call("ACL", "DELUSER", MARKUP, integer=0)
    ui.shows(f"Remove user {MARKUP}. RejectedNo such user exists.")
    expect(ui.main.locator("tr", has_text="backup")).to_contain_text(["is complete. Done", "Begin a backup. Accepted"])
    ui.screenshot("events-orders")
    expect(ui.main.locator("img")).to_have_count(0)
    ui.open("Overview")
    expect(ui.card("Recent events").locator("tbody tr")).to_have_count(5)
    ui.screenshot("overview")


def charts_cover_an_hour_whatever_the_clock_of_the_node(ui):
    history = ui.get("/admin/history")
    samples = [{**history["samples"][0], "time_unix_ms": 10_000 * n, "cache_bytes": n << 20} for n in range(361)]
    ui.page.route("**/admin/history", lambda route: route.fulfill(json={"time_unix_ms": 3_605_000, "samples": samples}), times=1)
    ui.open("Metrics")
    ui.page.reload()
    line = ui.card("Cache size").locator("path.line")
    expect(line).to_have_attribute("d", re.compile("^[^L]*(L[^L]*){350,}$"))
    ui.button("5 minutes").click()
    expect(line).to_have_attribute("d", re.compile("^[^L]*(L[^L]*){25,150}$"))


def a_user_signs_in_and_learns_which_right_is_missing(ui):
    ui.open("Keys")
    ui.cluster.wait("the controller", lambda: ui.get("/admin/cluster/status")["controller"]["leader"])
    ui.call("ACL", "SETUSER", "viewer", "on", ">pässword", "+info", "+ttl", "+getrange", "+scan", "+type", "%R~..")
    ui.call("ACL", "SETUSER", "default", "off")
    with ui.page.expect_response(lambda response: response.status == 401) as refused:
        ui.sign_in("viewer", "wrong")
    assert refused.value.headers["www-authenticate"].startswith("xBasic")
    ui.shows("password is wrong")
    ui.sign_in("viewer", "pässword")
    ui.look_up("long")
    ui.shows("read access to the key")
    ui.open("Browse")
    ui.scan("*", 0)
    ui.shows("Complete 1 key,")
    expect(ui.card("Matching keys").locator("code")).to_have_text([".."])
    ui.scan("*", 15)
    ui.shows("+select outside database 0")
    ui.screenshot("browse-denied")
    ui.open("Top")
    expect(ui.main.get_by_role("alert")).to_contain_text(["This needs a user with +@admin"] * 2)
    expect(ui.main.locator("table")).to_have_count(0)
    ui.open("Events")
    ui.shows("Orders are hidden")
    expect(ui.main).not_to_contain_text("change user")
    ui.open("Nodes")
    ui.plan("Rebalance", "This needs a user with +@admin. Nothing was changed.")
    expect(ui.dialog.locator(".primary")).to_be_disabled()
    ui.page.keyboard.press("Escape")


def a_lost_quorum_and_stale_figures_are_shown(ui):
    ui.cluster.nodes[1].kill()
    ui.open("Overview")
    expect(ui.findings().first).to_contain_text(re.compile("Bring back nodes 2 and 3.*As a result: No quorum.*Node 1 is not ready"))
    ui.screenshot("overview-no-quorum")
    ui.open("Events")
    ui.shows("Node 1 lost its connection to node 2")
    ui.shows("Node 1 has replicas without a quorum")
    ui.open("Keys")
    ui.page.check("[name=stale]")
    ui.look_up("..")
    ui.shows("18446744073709551615")
    ui.cluster.entry.kill()
    ui.shows("These figures are stale")
    ui.shows("Health unknown")
    # Chromium itself logs each request that is refused or fails.
    assert [it for it in ui.errors if not re.match("Failed to load resource: .*(401|403|net::)", it)] == []


STEPS = (
    the_overview_names_the_failures_survived_and_the_last_backup,
    a_full_disk_is_one_finding_that_says_to_free_space,
    a_node_without_cpu_and_disk_figures_keeps_its_warnings,
    keys_and_values_stay_as_they_are,
    collections_show_their_first_elements_as_text,
    documents_and_filters_are_shown,
    names_in_a_scan_stay_text_and_lead_to_their_keys,
    locks_stay_text_and_a_break_spares_the_next_holder,
    a_scan_is_a_sample_until_it_is_complete,
    top_names_a_script_its_client_and_a_large_key_as_text,
    rates_include_other_nodes_and_keep_the_focus,
    a_resize_is_shown_until_it_ends,
    a_drain_waits_for_its_confirmation,
    transfer_rebalance_and_add_a_shard,
    a_killed_node_is_shown_and_no_error_is_logged,
    a_fresh_page_shows_the_past_of_the_killed_node,
    charts_cover_an_hour_whatever_the_clock_of_the_node,
    a_user_signs_in_and_learns_which_right_is_missing,
    a_lost_quorum_and_stale_figures_are_shown,
)


def drive(ui):
    try:
        ui.page.goto(f"http://{ui.cluster.entry.address['http']}/")
        ui.shows("4 / 4")
        for step in STEPS:
            step(ui)
            print(f"ok: {step.__name__}", flush=True)
    except Exception as error:
        error.add_note(f"logged: {ui.errors}\nshown: {ui.page.inner_text('body')[:4000]}")
        raise


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", required=True, type=Path)
    parser.add_argument("--screenshots", type=Path, help="a directory for pictures of the pages")
    parser.add_argument("--mount", action="store_true", help="mount a small disk for node 4")
    options = parser.parse_args()
    binary, ports = options.binary.resolve(), unused_ports()
    expect.set_options(timeout=2 * PATIENCE_S * 1000)
    with tempfile.TemporaryDirectory() as temporary, sync_playwright() as playwright, ExitStack() as mounts:
        directory = Path(temporary, "cluster")
        cluster = Cluster(binary, 3, ports, directory)
        cluster.settings["slowlog.threshold"] = "0s"
        fourth = Node(4, ports, directory)
        if options.mount:
            fourth.data.mkdir()
            subprocess.run(["mount", "-t", "tmpfs", "-o", "size=256m", "tmpfs", fourth.data], check=True)
            mounts.callback(subprocess.run, ["umount", fourth.data], check=True)
        try:
            cluster.start()
            cluster.add(fourth)
            with playwright.chromium.launch(executable_path=shutil.which("chromium"), args=BROWSER_FLAGS) as browser:
                drive(Console(browser.new_page(viewport=DESKTOP), cluster, options.screenshots))
        finally:
            cluster.stop()


if __name__ == "__main__":
    main()
