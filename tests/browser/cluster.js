// Real clusters for the browser tests. QUARRY_BINARY names the binary.

/** @import { ChildProcess } from "node:child_process" */
import { execFile, execFileSync, spawn } from "node:child_process";
import { once } from "node:events";
import { mkdirSync, mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { createInterface } from "node:readline";
import { promisify } from "node:util";
import { DEADLINE_MS } from "./browser.js";

const QUARRY = process.env.QUARRY_BINARY ?? "quarry";

/** Servers in a scratch directory. They use fixed ports and mounts, so they need scripts/gate/isolate.sh and root. */
export class Cluster {
  dir = mkdtempSync(join(tmpdir(), "quarry-browser-"));
  /** @type {Map<string, ChildProcess>} */
  servers = new Map();
  env = {
    ...process.env,
    QUARRY_CLUSTER: join(this.dir, "cluster/client.toml"),
    QUARRY_LOG: "error",
    XDG_CONFIG_HOME: join(this.dir, "config"),
  };

  constructor() {
    this.#mount(this.dir, "4g");
  }

  /**
   * A file system of a known size, so that the machine's own disk cannot make the cluster report that it is full.
   * @param {string} path
   * @param {string} size
   */
  #mount(path, size) {
    mkdirSync(path, { recursive: true });
    execFileSync("mount", ["-t", "tmpfs", "-o", `size=${size}`, "tmpfs", path]);
  }

  /**
   * Runs a command as the admin, and returns its output.
   * @param {...string} args
   */
  async quarry(...args) {
    const { stdout } = await promisify(execFile)(QUARRY, args, { env: this.env, cwd: this.dir, timeout: DEADLINE_MS });
    return stdout.trim();
  }

  /**
   * Starts a command that runs until it is killed, and returns its output.
   * @param {string} name
   * @param {...string} args
   */
  spawn(name, ...args) {
    const child = spawn(QUARRY, args, { env: this.env, cwd: this.dir, stdio: ["ignore", "pipe", "inherit"] });
    this.servers.set(name, child);
    return child.stdout;
  }

  /**
   * Starts a server, and returns the first line of its output that matches `pattern`.
   * @param {string} name
   * @param {RegExp} pattern
   * @param {...string} args
   * @returns {Promise<string>}
   */
  #start(name, pattern, ...args) {
    const lines = createInterface(this.spawn(name, ...args));
    return new Promise((resolve, reject) => {
      lines.on("line", (line) => pattern.test(line) && resolve(line));
      lines.on("close", () => reject(new Error(`${name} ended before it printed ${pattern}`)));
      setTimeout(() => reject(new Error(`${name} did not print ${pattern}`)), DEADLINE_MS).unref();
    });
  }

  /** Starts `quarry dev`, and returns the address that it prints for its dashboard. */
  async startDev() {
    const line = await this.#start("dev", /dashboard +http/, "dev", "--dir", "cluster");
    return line.replace(/.*(http\S+).*/, "$1");
  }

  /** Starts three metaservers with dashboards, and six dataservers with two disks each, in three racks. */
  async startDeployed() {
    const metaservers = [1, 2, 3];
    const dataservers = [1, 2, 3, 4, 5, 6];
    await this.quarry(
      ...["cluster", "init", "cluster", "--admin", "admin", "--disk", "disk-1", "--disk", "disk-2"],
      ...metaservers.flatMap((id) => ["--metaserver", `127.0.0.1:${7410 + id}`]),
      ...dataservers.flatMap((id) => ["--dataserver", `127.0.0.1:${7420 + id}`]),
    );
    await Promise.all([
      ...metaservers.map((id) => this.startMetaserver(id)),
      ...dataservers.map((id) => this.#startDataserver(id)),
    ]);
  }

  /** @param {number} id */
  startMetaserver(id) {
    return this.#start(
      `meta-${id}`,
      /ready/,
      ...["metaserver", "run", "--config", `cluster/metaserver-${id}/metaserver.toml`],
      ...["--listen", `127.0.0.1:${7410 + id}`, "--dashboard-listen", `127.0.0.1:${7440 + id}`],
      ...["--out-after-seconds", "10"],
    );
  }

  /** @param {number} id */
  #startDataserver(id) {
    const home = join(this.dir, `cluster/dataserver-${id}`);
    for (const disk of ["disk-1", "disk-2"]) this.#mount(join(home, disk), "1g");
    return this.#start(
      `data-${id}`,
      /ready/,
      ...["dataserver", "run", "--config", join(home, "dataserver.toml"), "--listen", `127.0.0.1:${7420 + id}`],
      ...["--host", `data${id}`, "--rack", `r${Math.ceil(id / 2)}`],
    );
  }

  /** @param {string} name */
  async kill(name) {
    const child = this.servers.get(name);
    if (!child) throw new Error(`${name} was not started`);
    this.servers.delete(name);
    if (child.kill("SIGKILL")) await once(child, "exit");
  }

  async destroy() {
    for (const name of [...this.servers.keys()]) await this.kill(name);
    execFileSync("umount", ["--recursive", "--lazy", this.dir]);
    rmSync(this.dir, { recursive: true });
  }
}
