// The formatting of numbers and messages.

import assert from "node:assert/strict";
import { test } from "node:test";
import * as format from "../../dashboard/assets/format.js";

test("a figure that rounds up to the next unit uses that unit", () => {
  const sizes = [0, 1023, 1024, 1536, 2 ** 20 - 1, 2 ** 64];
  assert.deepEqual(sizes.map(format.bytes), ["0 B", "1023 B", "1 KiB", "1.5 KiB", "1 MiB", "16 EiB"]);
  assert.deepEqual([0.5, 999.6, 12_345].map(format.rate), ["0.5/s", "1k/s", "12.3k/s"]);
  assert.deepEqual([120, 999.9, 2_500_000].map(format.latency), ["120 µs", "1 ms", "2.5 s"]);
});

test("only a full disk is at 100 percent", () => {
  assert.equal(format.fill({ used: 999, total: 1000 }), 99);
  assert.equal(format.fill({ used: 1000, total: 1000 }), 100);
  assert.equal(format.fill({ used: 0, total: 0 }), 0);
});

test("a time span has at most two adjacent units", () => {
  assert.deepEqual([-1, 59.6, 3601, 90_061].map(format.duration), ["0 s", "1 min", "1 h", "1 d 1 h"]);
  assert.equal(format.ago(0, 150_000), "2 min ago");
  assert.equal(format.ago(5000, 0), "just now");
});

test("permissions are shown as ls shows them", () => {
  const modes = [0o644, 0o1777, 0o6711, 0o4600];
  assert.deepEqual(modes.map(format.permissions), ["rw-r--r--", "rwxrwxrwt", "rws--s--x", "rwS------"]);
});

test("a colon in parentheses does not start the remedy", () => {
  const parts = format.reasonAndRemedy("pool 1: it failed: retry (error: 5)");
  assert.deepEqual(parts, ["pool 1: it failed:", " retry (error: 5)"]);
  assert.deepEqual(format.reasonAndRemedy("host:7410 is slow"), ["host:7410 is slow", ""]);
});
