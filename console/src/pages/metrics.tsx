// Plots of one host's figures, over up to an hour.

import { useLayoutEffect, useRef, useState } from "preact/hooks";
import uPlot from "uplot";

import { Monitor, type Durations, type HostSample } from "../../generated/telegraft/v1/monitor_pb";
import { bytes, duration, rounded } from "../format";
import { listHosts } from "../hosts";
import { Card, Choice, Failure, Field, Heading } from "../parts";
import { askAt, host } from "../session";
import { useLoad } from "../store";

const SAMPLES_MAX = 720;
const HEIGHT = 170;
/** They have enough contrast on both backgrounds. */
const COLORS = ["#6470f3", "#12a08a", "#e0682b"];
const GRID = "#8884";

type Series = [label: string, value: (sample: HostSample) => number | null];
type Chart = { title: string; show: (value: number) => string; series: Series[] };

const perSecond = (sample: HostSample, amount = 0n) => (Number(amount) * 1e6) / Number(sample.intervalUs);
const percentiles = (title: string, of: (sample: HostSample) => Durations | undefined): Chart => ({
  title,
  show: duration,
  series: (["p50", "p90", "p99"] as const).map((name) => [
    name,
    (sample) => (of(sample)?.count ? Number(of(sample)![`${name}Us`]) : null),
  ]),
});

const CHARTS: Chart[] = [
  {
    title: "Calls per second",
    show: rounded,
    series: [
      ["writes", (sample) => perSecond(sample, sample.writes?.count)],
      ["reads", (sample) => perSecond(sample, sample.reads?.count)],
      ["failed", (sample) => perSecond(sample, sample.failed)],
    ],
  },
  {
    title: "CPU",
    show: (value) => `${rounded(value)} %`,
    series: [["of one core", (sample) => perSecond(sample, sample.cpuUs) / 1e4]],
  },
  percentiles("Latency of writes", (sample) => sample.writes),
  percentiles("Latency of reads", (sample) => sample.reads),
  percentiles("Fsync of the log", (sample) => sample.logSyncs),
  percentiles("Applying a batch", (sample) => sample.applies),
  { title: "Memory", show: bytes, series: [["resident", (sample) => Number(sample.residentBytes)]] },
  { title: "Disk", show: bytes, series: [["free", (sample) => Number(sample.diskFreeBytes)]] },
];

/** The charts of the calls of one method. */
function chartsOf(name: string): Chart[] {
  const own = (sample: HostSample) => sample.methods.find((method) => method.name === name);
  const series: Series[] = [
    ["calls", (sample) => perSecond(sample, own(sample)?.calls?.count)],
    ["failed or refused", (sample) => perSecond(sample, own(sample)?.failed)],
  ];
  return [{ title: "Calls per second", show: rounded, series }, percentiles("Latency", (sample) => own(sample)?.calls)];
}

/** Steps of an axis that are round in binary units. */
const BINARY_STEPS = Array.from({ length: 50 }, (_, power) => 2 ** power);

function options({ series, show }: Chart, element: HTMLElement, onCursor: (place?: number) => void): uPlot.Options {
  const axis = {
    stroke: () => getComputedStyle(element).color,
    font: "11px system-ui, sans-serif",
    ticks: { show: false },
  };
  const clock = (seconds: number) => new Date(seconds * 1000).toLocaleTimeString("en-GB", { timeStyle: "short" });
  return {
    width: element.clientWidth,
    height: HEIGHT,
    padding: [10, 16, 0, 0],
    legend: { show: false },
    cursor: { y: false, drag: { x: false, y: false }, sync: { key: "metrics" } },
    scales: { y: { range: (_, __, max) => [0, max ? max * 1.15 : show === duration ? 1000 : 1] } },
    axes: [
      {
        ...axis,
        size: 28,
        space: 70,
        incrs: [60, 120, 300, 600, 900, 1800],
        grid: { show: false },
        values: (_, ticks) => ticks.map(clock),
      },
      {
        ...axis,
        size: 62,
        ...(show === bytes && { incrs: BINARY_STEPS }),
        grid: { stroke: GRID, width: 1 },
        values: (_, ticks) => ticks.map((tick) => (tick ? show(tick) : "0")),
      },
    ],
    series: [
      {},
      ...series.map((_, place): uPlot.Series => ({
        stroke: COLORS[place],
        width: 1.5,
        fill: place === 0 ? `${COLORS[0]}1c` : undefined,
        // A value between two gaps has no line.
        points: {
          show: false,
          size: 4,
          fill: COLORS[place],
          filter: (plot, own) =>
            [...plot.data[own].keys()].filter((at) => plot.data[own][at - 1] == null && plot.data[own][at + 1] == null),
        },
      })),
    ],
    hooks: { setCursor: [(plot) => onCursor(plot.cursor.idx ?? undefined)] },
  };
}

function Plot({ chart, samples, seconds }: { chart: Chart; samples: HostSample[]; seconds: number }) {
  const [element, plot] = [useRef<HTMLDivElement>(null), useRef<uPlot>(null)];
  const [pointed, setPointed] = useState<number | undefined>(undefined);
  useLayoutEffect(() => {
    const own = (plot.current = new uPlot(
      options(chart, element.current!, setPointed),
      [[], ...chart.series.map(() => [])],
      element.current!,
    ));
    const resized = new ResizeObserver(([{ contentRect }]) =>
      own.setSize({ width: contentRect.width, height: HEIGHT }),
    );
    resized.observe(element.current!);
    // The color has a transition, so that a change of the theme is reported.
    element.current!.ontransitionend = () => own.redraw(false);
    return () => {
      resized.disconnect();
      own.destroy();
    };
  }, []);
  useLayoutEffect(() => {
    const times = samples.map((sample) => Number(sample.timeUs) / 1e6);
    const max = times.at(-1) ?? Date.now() / 1000;
    plot.current!.setData([times, ...chart.series.map(([, value]) => samples.map(value))], false);
    plot.current!.setScale("x", { min: max - seconds, max });
  }, [samples, seconds]);
  const sample = samples.at(pointed ?? -1);
  const legend = chart.series.map(([label, of], place) => {
    const value = sample && of(sample);
    return (
      <span class="legend">
        <span class="dot" style={{ background: COLORS[place] }} />
        {label} <strong>{value == null ? "–" : chart.show(value)}</strong>
      </span>
    );
  });
  return (
    <Card title={chart.title} tools={legend} flush>
      <div ref={element} class="plot" role="img" aria-label={`Plot: ${chart.title}`} />
    </Card>
  );
}

const NONE: HostSample[] = [];

export function MetricsPage() {
  const hosts = useLoad(listHosts, [], 10_000);
  const [chosen, setChosen] = useState<string | undefined>(undefined);
  const [seconds, setSeconds] = useState<number | undefined>(undefined);
  const [method, setMethod] = useState("");
  const inUse = host.use().address;
  const address = chosen ?? inUse;
  async function load(before: HostSample[] = []) {
    const { samples } = await askAt(address, Monitor.method.samples, { afterUs: before.at(-1)?.timeUs });
    return samples.length ? [...before, ...samples].slice(-SAMPLES_MAX) : before;
  }
  const { value: samples = NONE, error } = useLoad(load, [address], 2500);
  const methods = [
    ...new Set([method, "", ...samples.flatMap((sample) => sample.methods.map(({ name }) => name))]),
  ].sort();
  // Until the user chooses, the shortest time that shows all samples.
  const shown = seconds ?? [300, 900].find((time) => samples.length * 5 <= time) ?? 3600;
  return (
    <>
      <Heading title="Metrics" about="One host's figures, sampled every 5 seconds. It keeps them for an hour.">
        <Field label="Method">
          <select value={method} onChange={(event) => setMethod(event.currentTarget.value)}>
            {methods.map((name) => (
              <option value={name}>{name || "all"}</option>
            ))}
          </select>
        </Field>
        {hosts.value && (
          <Choice
            label="Host"
            value={address}
            options={hosts.value.map((one) => [one.address, `Host ${one.hostId}`])}
            onChange={setChosen}
          />
        )}
        <Choice
          label="Time"
          value={shown}
          options={[
            [300, "5 min"],
            [900, "15 min"],
            [3600, "1 hour"],
          ]}
          onChange={setSeconds}
        />
      </Heading>
      <Failure error={error ?? hosts.error} />
      <div class="columns">
        {(method ? chartsOf(method) : CHARTS).map((chart) => (
          <Plot key={`${method} ${chart.title}`} chart={chart} samples={samples} seconds={shown} />
        ))}
      </div>
    </>
  );
}
