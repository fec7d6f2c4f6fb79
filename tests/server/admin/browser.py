"""Uses the console in Chromium, through the WebDriver protocol: `browser.py CONSOLE DRIVER_PORT FOLDER`. Leaves screenshots in FOLDER."""

import base64
import http.client
import json
import os
import pathlib
import socket
import subprocess
import sys
import time

console, port, folder = sys.argv[1], int(sys.argv[2]), pathlib.Path(sys.argv[3])
session = "/session"


def ask(path, method="POST", **body):
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    connection.request(method, session + path, json.dumps(body) if method == "POST" else None)
    answer = connection.getresponse()
    value = json.load(answer)["value"]
    assert answer.status == 200, f"{path} {body}: {value}"
    return value


def eventually(what, condition):
    deadline = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < deadline, f"not within 20 s: {what}"
        time.sleep(0.05)


def driver_listens():
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def element(selector):
    [name] = ask("/element", using="css selector", value=selector).values()
    return f"/element/{name}"


def evaluate(expression):
    return ask("/execute/sync", script=f"return {expression}", args=[])


def must_show(selector, text):
    eventually(f"{selector} shows {text}", lambda: text in ask(f"{element(selector)}/text", "GET"))


def must_fit(name, width, scheme):
    """Takes a screenshot. Nothing may be wider than the window, and the text has to be light in the dark."""
    size = {"width": width, "height": 1500, "deviceScaleFactor": 1, "mobile": False}
    ask("/goog/cdp/execute", cmd="Emulation.setDeviceMetricsOverride", params=size)
    ask("/goog/cdp/execute", cmd="Emulation.setEmulatedMedia", params={"features": [{"name": "prefers-color-scheme", "value": scheme}]})
    (folder / f"{name}-{width}-{scheme}.png").write_bytes(base64.b64decode(ask("/screenshot", "GET")))
    assert evaluate("document.documentElement.scrollWidth") <= width
    assert evaluate("getComputedStyle(document.body).color.match(/[0-9]+/)[0] > 128") == (scheme == "dark")


def must_plot_a_latency_beyond_the_last_bucket():
    """Gives the page one fast call and then a very slow one, which must be the higher point of the graph."""
    script = """
        const real = samples;
        samples = [[0, 0], [1, 1], [2, 1]].map(([count, fast]) => ({ ...real.at(-1), latencies: { get: { count, buckets: [[10, fast]] } } }));
        showRates(samples.at(-1));
        samples = real;
        return [...tiles.get('Latency, p99').chart.children[1].points].map(point => point.y);
    """
    fast, slow = ask("/execute/sync", script=script, args=[])
    assert slow < fast, (fast, slow)


def operate():
    ask("/url", url=f"http://{console}/")
    must_show("#login", "Password")
    ask(f"{element('#password')}/value", text="sesame\n")
    must_show("#shards", "primary")
    must_show("#clients", "<b>name</b>")
    must_show("#keys", "<i>hot</i>")
    must_show("#keys", "shard ")
    must_show("#setup", "about the setup")
    must_show("#commands", "MGET")
    must_show("#commands", " calls")
    must_show("#transactions", "to be committed")
    must_plot_a_latency_beyond_the_last_bucket()
    for width in (1280, 375):
        for scheme in ("light", "dark"):
            must_fit("page", width, scheme)
    ask(f"{element('#transactions button')}/click")
    must_show("#participants", "<u>locked</u>")
    must_show("#coordinator", "Begun by weft")
    must_fit("transaction", 375, "dark")
    ask(f"{element('#resolve')}/click")
    must_show("#outcome", "committed")
    # The 401 is the demand to log in.
    errors = [entry for entry in ask("/se/log", type="browser") if entry["level"] == "SEVERE" and "status of 401" not in entry["message"]]
    assert not errors, errors


folder.mkdir(parents=True, exist_ok=True)
# No name resolves, so the page has to work without the internet.
flags = ["--headless", "--disable-gpu", "--disable-component-update", "--no-proxy-server", "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"]
if os.geteuid() == 0:
    flags.append("--no-sandbox")
with subprocess.Popen(["chromedriver", f"--port={port}"]) as driver:
    try:
        eventually("chromedriver listens", driver_listens)
        session += "/" + ask("", capabilities={"alwaysMatch": {"goog:chromeOptions": {"args": flags}}})["sessionId"]
        try:
            operate()
        finally:
            ask("", "DELETE")
    finally:
        driver.terminate()
