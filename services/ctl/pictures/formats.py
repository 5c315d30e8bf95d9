"""Topologies as pictures: the DOT language of Graphviz, Mermaid, and SVG.

Wikis and code hosting sites render Mermaid in a page. The SVG is self-contained, without scripts, fonts or other files.
"""

from collections.abc import Iterator, Mapping
from html import escape
from typing import Final

from services.ctl.pictures.graph import Arrow, Card, Frame, Layout, frames
from services.ctl.text import Style, shortened
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import TopologySnapshot

_COLOURS: Final = {Style.GOOD: "#2e7d32", Style.WARN: "#b26a00", Style.BAD: "#c62828"}


def dot(snapshot: TopologySnapshot) -> str:
    """Return a graph with a subgraph for each cluster, a node for each instance, and an edge for each channel."""
    lines = [
        "digraph topology {",
        "  rankdir=LR;",
        '  node [shape=box, style="rounded,filled", fillcolor=white, fontname="sans-serif", fontsize=11];',
        '  edge [fontname="sans-serif", fontsize=10];',
        *(line for number, frame in enumerate(frames(snapshot)) for line in _frame(number, frame)),
        "}",
    ]
    return "\n".join(lines)


def _frame(number: int, frame: Frame) -> Iterator[str]:
    yield f"  subgraph cluster_{number} {{"
    yield f"    label={_quoted(frame.title)}; color=grey;"
    yield from (f"    {_node(card)}" for card in frame.cards.values())
    yield "  }"
    yield from (f"  {_edge(arrow)}" for arrow in frame.arrows)


def _node(card: Card) -> str:
    label = "\n".join((card.name, card.facts, *card.notes))
    width = 2 if card.primary else 1
    return f"{_quoted(card.name)} [label={_quoted(label)}, color={_quoted(_COLOURS[card.tone])}, penwidth={width}];"


def _edge(arrow: Arrow) -> str:
    style = "solid" if arrow.tone is Style.GOOD else "dashed"
    facts = f"color={_quoted(_COLOURS[arrow.tone])}, style={style}"
    label = f", label={_quoted(arrow.label)}" if arrow.label else ""
    constraint = "" if arrow.in_tree else ", constraint=false"
    return f"{_quoted(str(arrow.source))} -> {_quoted(str(arrow.replica))} [{facts}{label}{constraint}];"


def _quoted(text: str) -> str:
    """Return a quoted DOT string: backslashes are escaped, line breaks end a centred line."""
    return '"' + text.replace("\\", "\\\\").replace('"', '\\"').replace("\n", "\\n") + '"'


_CLASSES: Final = {
    Style.GOOD: "fill:#e8f5e9,stroke:#2e7d32,color:#1b1b1b",
    Style.WARN: "fill:#fff8e1,stroke:#b26a00,color:#1b1b1b",
    Style.BAD: "fill:#ffebee,stroke:#c62828,color:#1b1b1b",
}


def mermaid(snapshot: TopologySnapshot) -> str:
    """Return a flowchart with a subgraph for each cluster, a node for each instance, and an arrow for each channel."""
    drawn = frames(snapshot)
    names = {key: f"i{number}" for number, key in enumerate(key for frame in drawn for key in frame.cards)}
    lines = ["flowchart LR"]
    for number, frame in enumerate(drawn):
        lines.extend(_mermaid_frame(number, frame, names))
    lines.extend(f"  classDef {tone.value} {style}" for tone, style in _CLASSES.items())
    return "\n".join(lines)


def _mermaid_frame(number: int, frame: Frame, names: Mapping[InstanceKey, str]) -> Iterator[str]:
    yield f'  subgraph c{number}["{_escaped(frame.title)}"]'
    yield from (f"    {names[key]}{_mermaid_node(card)}" for key, card in frame.cards.items())
    yield "  end"
    yield from (f"  {names[arrow.source]} {_arrow(arrow)} {names[arrow.replica]}" for arrow in frame.arrows)


def _mermaid_node(card: Card) -> str:
    name = f"<b>{_escaped(card.name)}</b>" if card.primary else _escaped(card.name)
    text = "<br/>".join((name, *map(_escaped, (card.facts, *card.notes))))
    return f'["{text}"]:::{card.tone.value}'


def _arrow(arrow: Arrow) -> str:
    line = "-->" if arrow.tone is Style.GOOD else "-.->"
    return f'{line}|"{_escaped(arrow.label)}"|' if arrow.label else line


def _escaped(text: str) -> str:
    """Return a text with all characters escaped that Mermaid or HTML would interpret."""
    return "".join(f"#{ord(char)};" if char in '"#&;<>`|[]{}()\\' else char for char in text)


_WIDTH: Final = 330.0
_COLUMN: Final = _WIDTH + 70
_LINE: Final = 16.0
_PAD: Final = 10.0
_GAP: Final = 14.0
_TITLE: Final = 34.0
_LOOP: Final = 44.0
"""How far an arrow outside the tree extends to the right."""
_STYLE: Final = """
text { font: 12px ui-sans-serif, system-ui, sans-serif; fill: #222 }
.title { font-size: 15px; font-weight: 600 }
.name { font-size: 13px; font-weight: 600 }
.facts { fill: #555 }
.frame { fill: #fafafa; stroke: #ddd }
.card { fill: #fff; stroke-width: 1.2 }
.primary { stroke-width: 3 }
path { fill: none; stroke-width: 1.6 }
.good { stroke: #2e7d32 } .warn { stroke: #b26a00 } .bad { stroke: #c62828 }
path.warn, path.bad { stroke-dasharray: 5 4 }
text.warn { fill: #8a5200; stroke: none } text.bad { fill: #c62828; stroke: none } text.good { stroke: none }
"""


def svg(snapshot: TopologySnapshot) -> str:
    """Return the picture: clusters stacked, each with the primary on the left and replicas to its right."""
    body, top, width = [], _PAD, _COLUMN
    for frame in frames(snapshot):
        layout = _layout(frame)
        right = layout.columns * _COLUMN - (_COLUMN - _WIDTH) + 2 * _PAD
        right += 0 if all(arrow.in_tree for arrow in frame.arrows) else _LOOP
        height = _TITLE + layout.bottom + _PAD
        body += [f'<g transform="translate({_PAD} {top:g})">', *_svg_frame(frame, layout, right, height), "</g>"]
        top += height + _GAP
        width = max(width, right)
    size = f'width="{width + 2 * _PAD:g}" height="{top:g}" viewBox="0 0 {width + 2 * _PAD:g} {top:g}"'
    head = f'<svg xmlns="http://www.w3.org/2000/svg" {size} role="img"><style>{_STYLE}</style>'
    return "\n".join((head, *body, "</svg>"))


def _layout(frame: Frame) -> Layout:
    heights = {key: _PAD * 2 + _LINE * (2 + len(card.notes)) for key, card in frame.cards.items()}
    layout = Layout(heights, _COLUMN, _GAP)
    layout.place(frame.trees)
    return layout


def _svg_frame(frame: Frame, layout: Layout, width: float, height: float) -> Iterator[str]:
    yield f'<rect class="frame" width="{width:g}" height="{height:g}" rx="8"/>'
    yield f'<text class="title" x="{_PAD}" y="{_TITLE - 12}">{_xml_text(frame.title)}</text>'
    yield f'<g transform="translate({_PAD} {_TITLE:g})">'
    yield from (_path(arrow, layout) for arrow in frame.arrows)
    for card in frame.cards.values():
        yield from _card(card, layout)
    yield "</g>"


def _card(card: Card, layout: Layout) -> Iterator[str]:
    place, height = layout.places[card.key], layout.heights[card.key]
    kind = "card primary" if card.primary else "card"
    yield f'<g transform="translate({place.x:g} {place.y:g})">'
    yield f"<title>{_xml_text(chr(10).join((card.name, card.facts, *card.notes)))}</title>"
    yield f'<rect class="{kind} {card.tone.value}" width="{_WIDTH:g}" height="{height:g}" rx="6"/>'
    texts = [("name", card.name), ("facts", card.facts), *((card.tone.value, note) for note in card.notes)]
    for number, (style, text) in enumerate(texts):
        y = _PAD + 12 + number * _LINE
        yield f'<text class="{style}" x="{_PAD:g}" y="{y:g}">{_xml_text(shortened(text))}</text>'
    yield "</g>"


def _path(arrow: Arrow, layout: Layout) -> str:
    """Return the path of a channel: an arrow to the right within the tree, otherwise a loop on the right side."""
    source, replica = layout.places[arrow.source], layout.places[arrow.replica]
    y1, y2 = layout.middle(arrow.source), layout.middle(arrow.replica)
    x1 = source.x + _WIDTH
    if arrow.in_tree:
        x2, middle = replica.x - 2, (x1 + replica.x) / 2
        bend, tip = f"C {middle:g} {y1:g} {middle:g} {y2:g}", "l -7 -4 m 7 4 l -7 4"
    else:
        x2 = replica.x + _WIDTH + 2
        far = max(x1, x2) + _LOOP
        around = 1.5 * _LOOP if y1 == y2 else 0  # Keeps clear of the arrow between the same two cards.
        bend, tip = f"C {far:g} {y1 + around:g} {far:g} {y2 + around:g}", "l 7 -4 m -7 4 l 7 4"
    label = f"<title>{_xml_text(arrow.label)}</title>" if arrow.label else ""
    path = f"M {x1:g} {y1:g} {bend} {x2:g} {y2:g} {tip}"
    return f'<path class="{arrow.tone.value}" d="{path}">{label}</path>'


def _xml_text(text: str) -> str:
    return escape(text, quote=False)
