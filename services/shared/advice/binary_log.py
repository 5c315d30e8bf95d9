"""What an operator does about a primary whose writes are not in its binary log. Pure."""

from services.shared.advice.advice import NO_ADVICE, Advice, by_hand
from services.shared.topology.instance import Instance
from services.shared.topology.unlogged import why_log_is_off


def advise_unlogged(primary: Instance) -> Advice:
    """Return the way back to a complete binary log; empty if the primary has one."""
    restart = f"restart mysqld at {primary.key}, which must stay the primary, and rebuild its replicas"
    if primary.has_closed_log:
        return by_hand(f"remove the cause that its error log names, such as a lack of space or inodes; then {restart}")
    if why_log_is_off(primary):
        return by_hand(f"set log_bin in its option file; then {restart}")
    if primary.log_filters:
        removal = f"remove the filter from the option file of {primary.key}, restart it, and rebuild its replicas"
        return by_hand(removal) | by_hand("change loss_rule to allow data loss").when("the filtered data is expendable")
    if primary.has_unread_log:
        grants = (gap.remedy for gap in primary.reading.gaps if gap.what == "binary_log" and gap.remedy)
        return by_hand(next(grants, "grant the documented privileges to the account of discovery"))
    return NO_ADVICE
