"""Uses the console in Chromium: `browser.py CONSOLE FOLDER`. Leaves screenshots in FOLDER."""

import pathlib
import sys

from webdriver import browser


def must_plot_a_latency_beyond_the_last_bucket(tab):
    """Gives the page one fast call and then a very slow one, which must be the higher point of the graph."""
    script = """
        const [{ state }, { showRates }] = await Promise.all([import('./console/state.js'), import('./console/traffic.js')]);
        const calls = [[0, 0], [1, 1], [2, 1]].map(([count, fast]) => ({ get: { count, buckets: [[10, fast]] } }));
        showRates(calls.map(latencies => ({ ...state.samples.at(-1), earlier: null, latencies })), false);
        return [...document.querySelector('[data-title="Latency, p99"] polyline').points].map(point => point.y);
    """
    fast, slow = tab.evaluate(script)
    assert slow < fast, (fast, slow)


with browser(pathlib.Path(sys.argv[2])) as tab:
    tab.open(f"http://{sys.argv[1]}/")
    tab.must_show("#login", "Password")
    tab.type("#password", "sesame\n")
    tab.must_show("#shards", "primary")
    tab.must_show("#clients", "<b>name</b>")
    tab.must_show("#keys", "<i>hot</i>", "shard ")
    tab.must_show("#setup", "about the setup")
    tab.must_show("#commands", "MGET", " calls")
    tab.must_show("#transactions", "to be committed")
    must_plot_a_latency_beyond_the_last_bucket(tab)
    for width in (1280, 375):
        for scheme in ("light", "dark"):
            tab.must_fit("page", width, scheme)
    tab.click("#transactions button")
    tab.must_show("#participants", "<u>locked</u>")
    tab.must_show("#coordinator", "Begun by weft")
    tab.must_fit("transaction", 375, "dark")
    tab.click("#resolve")
    tab.must_show("#outcome", "committed")
