"""What primacy would change in a ProxySQL."""

from primacy.recovery.v1.health_pb2 import PreviewProxysqlResponse

from services.ctl.text import Cell, Line, columns, dim, indent, line, warn, wrapped
lazy from services.ctl.views.advice import to_do_lines


def preview_lines(preview: PreviewProxysqlResponse) -> list[Line]:
    """Return a table of the rows, the number of changes, and the problems."""
    table: list[list[Cell]] = [[dim(title) for title in ("CLUSTER", "HOSTGROUP", "ADDRESS", "MEMBER", "STATUS")]]
    for row in preview.rows:
        change = "(mysql_servers differs)" if row.new_status == row.status else f"-> {row.new_status}"
        status = warn(f"{row.status or 'no row'} {change}") if row.new_status else row.status
        table.append([row.cluster, str(row.hostgroup), row.address, row.server or warn("none"), status])
    count = sum(bool(row.new_status) for row in preview.rows)
    lines = columns(table) if preview.rows else []
    lines.append(line(f"In the mode `act`, primacy would change {count or 'no'} {'rows' if count > 1 else 'row'}."))
    for problem in preview.problems:
        advice = indent(to_do_lines(problem.advice, full=True))
        lines += wrapped([line(warn("Problem"), f": {problem.evidence}."), *advice])
    return lines
