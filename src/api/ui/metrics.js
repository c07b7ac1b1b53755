// Reads Prometheus' text format.

/** @typedef {{ labels: Record<string, string>, value: number }} Series */
/** @typedef {(labels: Record<string, string>) => boolean} Filter */

/** The metrics of a member at one moment. */
export class Scrape {
  /** @type {Map<string, Series[]>} */
  #series = new Map();
  time = Date.now();

  /** @param {string} text */
  constructor(text) {
    for (const [, name, inner = "", value] of text.matchAll(/^(\w+)(?:\{(.*)\})? (\S+)$/gm)) {
      const pairs = [...inner.matchAll(/(\w+)="((?:[^"\\]|\\.)*)"/g)].map(([, label, is]) => [label, is]);
      const all = this.all(name);
      all.push({ labels: Object.fromEntries(pairs), value: Number(value) });
      this.#series.set(name, all);
    }
  }

  /** @param {string} name */
  all(name) {
    return this.#series.get(name) ?? [];
  }

  /** The sum of the matching series. `undefined` if there is none. @param {string} name @param {Filter} [filter] */
  sum(name, filter = () => true) {
    const found = this.all(name).filter(({ labels }) => filter(labels));
    return found.length ? found.reduce((sum, { value }) => sum + value, 0) : undefined;
  }

  /** The growth of a counter. @param {Scrape} before @param {string} name @param {Filter} [filter] */
  increase(before, name, filter) {
    return (this.sum(name, filter) ?? 0) - (before.sum(name, filter) ?? 0);
  }

  /** The mean of a histogram's new values. NaN without any. @param {Scrape} before @param {string} name @param {Filter} [filter] */
  mean(before, name, filter) {
    return this.increase(before, `${name}_sum`, filter) / this.increase(before, `${name}_count`, filter);
  }

  /** Whether the counters of both come from one process. @param {Scrape} before */
  continues(before) {
    const process = (/** @type {Scrape} */ scrape) =>
      JSON.stringify([scrape.all("etcd_server_id"), Math.round(scrape.sum("process_start_time_seconds") ?? 0)]);
    return process(this) === process(before);
  }
}
