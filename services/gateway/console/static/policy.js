/** Policies in words. */

import { duration, enumWords, UNITS } from './show.js';

const METADATA = ['fleet', 'clusterId', 'instance', 'written', 'etag'];

/** The durations that zero switches off. */
const NEVER_IF_ZERO = ['degradeAfter', 'verifyInterval'];

const camelCase = (name) => name.replace(/_(.)/g, (_, letter) => letter.toUpperCase());
const words = (name) => name.replace(/[A-Z]/g, (letter) => ` ${letter.toLowerCase()}`);

function valueText(name, value) {
  if (typeof value === 'boolean') return value ? 'yes' : 'no';
  if (Array.isArray(value)) return value.join(', ');
  if (value === '0s') return NEVER_IF_ZERO.includes(name) ? 'never' : '0 s';
  if (name === 'maxLogSize' && Number(value) === 0) return 'no limit';
  if (/^[\d.]+s$/.test(value)) return exactSpan(duration(value));
  const prefix = `${words(name).replaceAll(' ', '_').toUpperCase()}_`;
  return String(value).startsWith(prefix) ? enumWords(value, prefix).replaceAll(' ', '-') : String(value);
}

/** Return a duration in the largest unit that divides it: a setting is never rounded. */
function exactSpan(milliseconds) {
  const [size, unit] = UNITS.find(([length]) => milliseconds >= length && milliseconds % length === 0) ?? [1, 'ms'];
  return `${milliseconds / size} ${unit}`;
}

/** Return the fields that a policy in protobuf JSON sets, as pairs such as `['durability', 'strict']`. */
export const policyFields = (policy = {}) =>
  Object.entries(policy)
    .map(([name, value]) => [camelCase(name), value])
    .filter(([name]) => !METADATA.includes(name))
    .map(([name, value]) => [words(name), valueText(name, value)]);

/** Return the effect of a request of `SetPolicy`, such as `Set durability to async`. */
export const policyEffect = ({ policy }) => `Set ${policyFields(policy).map((field) => field.join(' to ')).join(', ') || 'the policy'}`;
