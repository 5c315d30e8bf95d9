/** A chart of values over time, with the outages and promotions of a cluster drawn on it. uPlot draws it. */

import { h } from './dom.js';
import { timeText } from './show.js';
import uPlot from './uplot.js';

const HEIGHT_REM = 9.5;
/** The labels of promotions stand above the plot, where no line crosses them. */
const LABEL_REM = 1.2;
/** Width of the value axis. The tracks of the timeline have a label of the same width, so their times line up. */
const AXIS_REM = 4.5;
const HUES = [250, 320, 170, 70, 20, 210];

/**
 * Return a chart.
 *
 * @param {object} chart
 * @param {number[]} chart.times - In milliseconds, ascending.
 * @param {{label: string, values: (number | null)[]}[]} chart.lines - One value for each time; null leaves a gap.
 * @param {[number, number]} chart.range - The first and the last time that is shown.
 * @param {number} chart.minTop - The value axis reaches at least this high, so that noise is not magnified.
 * @param {(value: number) => string} chart.format
 * @param {{from: number, to: number}[]} chart.outages
 * @param {{moment: number, label: string}[]} chart.promotions
 */
export const chartView = (chart) => h('div', { key: chart.name, class: 'chart', role: 'img', 'aria-label': chart.description, draw: (node) => draw(node, chart) });

function draw(node, chart) {
  const style = getComputedStyle(node);
  const rem = parseFloat(getComputedStyle(document.documentElement).fontSize);
  // A canvas knows no CSS variables, so console.css passes the colours in properties that have no other effect here.
  const colours = { text: style.color, grid: style.borderTopColor, outage: style.outlineColor, promotion: style.caretColor };
  const layout = JSON.stringify([chart.lines.map(({ label }) => label), colours, rem, node.clientWidth]);
  const data = [chart.times.map((moment) => moment / 1_000), ...chart.lines.map(({ values }) => values)];
  node.chart = chart;
  if (node.layout !== layout) {
    node.plot?.destroy();
    node.layout = layout;
    node.plot = new uPlot(options(node, colours, rem, style.fontFamily), data, node);
    destroyWhenRemoved(node);
  } else node.plot.setData(data);
}

const drawn = new Set();

/** uPlot listens to the window, which would keep each chart in memory after its page has gone. */
function destroyWhenRemoved(node) {
  for (const other of drawn) {
    if (other.isConnected) continue;
    other.plot.destroy();
    drawn.delete(other);
  }
  drawn.add(node);
}

function options(node, colours, rem, fontFamily) {
  const { lines, format, minTop } = node.chart;
  const axis = { stroke: colours.text, font: `${0.8 * rem}px ${fontFamily}`, grid: { stroke: colours.grid, width: 1 }, ticks: { show: false } };
  const series = ({ label }, index) => {
    const stroke = `oklch(0.6 0.15 ${HUES[index % HUES.length]})`;
    return { label, stroke, width: 2, dash: index >= HUES.length ? [6, 4] : [], points: { show: false, filter: isolatedPoints, size: 6, fill: stroke }, value: (_, value) => (value === null ? '–' : format(value)) };
  };
  // A time at the right edge would be cut off.
  const fitsLabel = ({ scales: { x } }, second) => ((x.max - second) / (x.max - x.min)) * (node.clientWidth - AXIS_REM * rem) > 1.2 * rem;
  const tooltip = Object.assign(document.createElement('div'), { className: 'tooltip', hidden: true });
  return {
    width: node.clientWidth,
    height: HEIGHT_REM * rem,
    padding: [LABEL_REM * rem, 0, 0, 0],
    legend: { show: lines.length > 1, live: false },
    cursor: { y: false, drag: { x: false }, sync: { key: 'timeline' } },
    scales: { x: { range: () => node.chart.range.map((moment) => moment / 1_000) }, y: { range: (_, __, top) => [0, 1.1 * Math.max(top ?? 0, minTop)] } },
    axes: [
      { ...axis, size: 1.8 * rem, space: 5 * rem, incrs: [60, 120, 300, 600, 1_800, 3_600, 7_200, 21_600, 43_200], values: (plot, seconds) => seconds.map((second) => (fitsLabel(plot, second) ? timeText(1_000 * second).slice(0, 5) : '')) },
      { ...axis, size: AXIS_REM * rem, space: 1.8 * rem, values: (_, values) => values.map(format) },
    ],
    series: [{}, ...lines.map(series)],
    hooks: {
      init: [(plot) => plot.over.append(tooltip)],
      drawAxes: [(plot) => drawEvents(plot, node.chart, colours, `${0.8 * rem * uPlot.pxRatio}px ${fontFamily}`)],
      setCursor: [(plot) => showValues(plot, node.chart, tooltip)],
    },
  };
}

/** Return the indexes of values without a neighbour, which a line would not show. */
function isolatedPoints(plot, seriesIndex) {
  const values = plot.data[seriesIndex];
  const isKnown = (index) => (values[index] ?? null) !== null;
  return [...values.keys()].filter((index) => isKnown(index) && !isKnown(index - 1) && !isKnown(index + 1));
}

function drawEvents(plot, { outages, promotions }, colours, font) {
  const { ctx: canvas, bbox: box } = plot;
  const xOf = (moment) => Math.max(box.left, plot.valToPos(moment / 1_000, 'x', true));
  canvas.save();
  canvas.fillStyle = colours.outage;
  for (const { from, to } of outages) canvas.fillRect(xOf(from), box.top, Math.max(3 * uPlot.pxRatio, xOf(to) - xOf(from)), box.height);
  Object.assign(canvas, { fillStyle: colours.promotion, font, textAlign: 'right', textBaseline: 'bottom' });
  let freeUpTo = Infinity;
  for (const { moment, label } of promotions) {
    const [x, gap] = [xOf(moment), 6 * uPlot.pxRatio];
    canvas.fillRect(x, box.top, uPlot.pxRatio, box.height);
    const left = x - canvas.measureText(label).width;
    if (x > freeUpTo || left < box.left) continue; // Newest first: a label that would overlap a newer one is left out.
    canvas.fillText(label, x, box.top - gap / 3);
    freeUpTo = left - gap;
  }
  canvas.restore();
}

function showValues(plot, { times, lines, format }, tooltip) {
  const { idx: index, left } = plot.cursor;
  tooltip.hidden = index === null || times[index] === undefined;
  if (tooltip.hidden) return;
  const valueOf = ({ label, values }) => `${label}: ${values[index] === null ? 'not known' : format(values[index])}`;
  tooltip.textContent = [timeText(times[index]).slice(0, 5), ...lines.map(valueOf)].join('\n');
  tooltip.style.left = `${left}px`;
  tooltip.classList.toggle('to-the-left', left > plot.over.clientWidth / 2);
}
