/** Draws the page again before the browser's next frame, however often something changes. */

let draw = () => {};
let waiting = false;

/** Set what draws the page. */
export const onChange = (work) => {
  draw = work;
};

/** Say that something has changed. */
export function update() {
  if (waiting) return;
  waiting = true;
  requestAnimationFrame(() => {
    waiting = false;
    draw();
  });
}

const MAX_ANSWERS = 250;
const answers = new Map();

/** Ask all questions again, because the user has changed something. */
export function askAgain() {
  for (const known of answers.values()) known.version = undefined;
  update();
}

/**
 * Return the answer to a question that is asked again when `version` changes; the last one until the new one is there.
 *
 * @returns {{value?: any, error?: Error}} nothing yet: an empty object.
 */
export function answerTo(key, version, ask) {
  const known = answers.get(key) ?? { shown: {}, lastAsked: 0, lastAnswered: 0 };
  if (!Object.is(known.version, version)) {
    known.version = version;
    answers.delete(key);
    answers.set(key, known);
    if (answers.size > MAX_ANSWERS) answers.delete(answers.keys().next().value);
    const number = ++known.lastAsked;
    const settle = (shown) => {
      // A busy node may answer each request only after the next was sent.
      if (number < known.lastAnswered) return;
      known.lastAnswered = number;
      known.shown = shown;
      update();
    };
    ask().then(
      (value) => settle({ value }),
      (error) => settle({ error }),
    );
  }
  return known.shown;
}
