// Gives the page's modules readings that real nodes produce only by chance. Runs in the page, and returns the failed
// cases.

const { RateWindow } = await import("./_page/rates.js");
const { healthVerdict } = await import("./_page/health.js");
const { sizeVerdict } = await import("./_page/sizing.js");
const { showStats } = await import("./_page/view.js");

// A real reading is the base, so that the cases follow changes of its format.
const real = await (await fetch("_stats")).json();
const failures = [];
function expect(name, actual, expected) {
  if (JSON.stringify(actual) !== JSON.stringify(expected)) failures.push(`${name}: ${JSON.stringify(actual)}`);
}

const member = (name, fields) => ({ ...real.members[0], name, maxBytes: 100, budgetBytes: 100, ...fields });
const three = (fields) => ["a", "b", "c"].map((name) => member(name, fields));

/** `readings` has the fields that differ from the real reading, and the second of each if that is not its index. */
function windowOf(readings) {
  const rates = new RateWindow();
  readings.forEach((reading, index) => rates.add({ ...real, ...reading }, 1000 * (reading.second ?? index)));
  return rates;
}
const commandRate = (...readings) => windowOf(readings).ofCache("commands");
const counts = (...commands) => ({ members: commands.map((commands, index) => member(`m${index}`, { commands })) });
const unreachable = { members: [member("m0", { commands: 10, reachable: false })] };

expect("one reading has no rate", commandRate(counts(500)), null);
expect("rates of members add up", commandRate(counts(0, 0), counts(10, 30)), 40);
expect("a late heartbeat is smoothed", commandRate(counts(0), counts(0), counts(20)), 10);
expect("a restart is no negative rate", commandRate(counts(9000), counts(9010), counts(0), counts(10)), 10);
expect("a new member is no spike", commandRate(counts(0), counts(10, 9000), counts(20, 9010)), 20);
expect("a member that left doesn't count", commandRate(counts(0, 0), counts(10, 10), counts(20)), 10);
expect("a member that returns is no spike", commandRate(counts(0), counts(10), unreachable, counts(9000)), 10);
expect("a throttled tab is no spike", commandRate(counts(0), { ...counts(600), second: 60 }), 10);
expect("a clock that steps back", commandRate({ ...counts(0), second: 9 }, counts(10), counts(20)), 10);

const traffic = (counts, errors = {}) => ({ traffic: { commands: [{ group: "read", local: { counts }, forwarded: null }], errors } });
const slow = [50, 0, 0, 0, 0, 0, 0, 90];
expect("latency is of the window", windowOf([traffic([50]), traffic(slow)]).latency(0.5), 96);
expect("latency after a restart", windowOf([traffic(slow), traffic([60])]).latency(0.5), null);
expect("latency of two nodes is not mixed", windowOf([traffic([50]), { ...traffic(slow), member: "other" }]).latency(0.5), null);
expect("errors", windowOf([traffic([], { ERR: 7 }), traffic([], { ERR: 7, OOM: 3 })]).errors(), [{ code: "OOM", rate: 3 }]);

const health = (fields) => healthVerdict({ ...real, ...fields }).title;
const away = member("d", { state: "away", reachable: false });
expect("not ready", health({ ready: false, notReadyBecause: "no quorum" }), "This node is not ready");
expect("unavailable", health({ partitionsUnavailable: 1 }), "Some keys are unavailable");
expect("a problem", health({ problems: [{ code: "VolumeFailed" }] }), "Needs attention");
expect("under-replicated", health({ partitionsUnderReplicated: 1, partitionsMoving: 1 }), "Degraded");
expect("a planned restart", health({ members: [...three(), away], partitionsUnderReplicated: 9 }), "Rebalancing");

const size = (verdict) => sizeVerdict({ size: { verdict, message: "with 5 nodes" } });
expect("a verdict", size("tooSmall"), { level: "warning", title: "More memory would help", detail: "With 5 nodes." });
expect("an unsettled curve", size("unsettled").title, "Not known yet");

const markup = "<b id=injected>";
const problems = [{ code: markup, subject: markup, message: markup }];
const hostile = { ...real, member: markup, version: markup, members: [member(markup, { zone: markup })], problems };
showStats(hostile, new RateWindow(), Date.now());
expect("markup is text", [document.getElementById("injected"), document.querySelector(".message").textContent], [null, markup]);
showStats({ ...real, members: [], topology: { partitions: [] }, ready: false }, new RateWindow(), Date.now());
expect("a node without a cluster", /NaN|undefined|Infinity/.exec(document.body.innerText), null);

return failures;
