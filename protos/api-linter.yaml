# Rules of Google's api-linter (https://linter.aip.dev) that this API declines, with the reasons. `make lint-api` checks
# all others.
- included_paths: ["**/*.proto"]
  disabled_rules:
    # Annotations would make every user of the stubs depend on googleapis. Comments state what is required and what is
    # output only, and the gateway serves each method at its gRPC path.
    - core::0123::resource-annotation
    - core::0127::http-annotation
    - core::0134::update-mask-optional-behavior
    - core::0155::request-id-format
    - core::0203::field-behavior-required
    - core::0216::state-field-output-only

    # Servers and clusters have the names that operators know (`db1:3306`, an alias), not paths of resources. Each method
    # has its own response, as buf requires, so that fields such as `staleness` can be added.
    - core::0131
    - core::0132::request-parent-required
    - core::0134::method-signature
    - core::0134::response-message-name
    - core::0135
    - core::0122::name-suffix

    # Filters are typed fields, which need no parser and which reflection describes. Lists report the age of their data.
    - core::0132::request-field-types
    - core::0132::request-unknown-fields
    - core::0132::response-unknown-fields
    - core::0160::filter-field-type

    # `Set` creates or updates, without `allow_missing`. Other verbs are those of MySQL and of the commands,
    # and the service supplies the noun.
    - core::0133::synonyms
    - core::0134::synonyms
    - core::0136::verb-noun
    - core::0165

    # Terms, log indexes, epochs, server ids and counts are unsigned in Raft and in MySQL.
    - core::0141::forbidden-types
    - core::0158::request-page-size-field

    # Names are spelled out, and keep the terms of MySQL and Raft (`wait_for_replica_count`, `configuration_index`).
    - core::0140::abbreviations
    - core::0140::prepositions

    # The packages are released together, and share the messages of the topology.
    - core::0215::foreign-type-reference

    # An enum stands beside the message that uses it.
    - core::0191::file-layout

    # Java's default package is valid, and a team can choose its own package with buf's managed mode.
    - core::0191::java-package

# `arguments` is reserved only as a variable of JavaScript, not as a property.
- included_paths: ["**/audit.proto"]
  disabled_rules: [core::0140::reserved-words]

# The precondition of an update is the index of the whole configuration, so it is no `etag` of one member.
- included_paths: ["**/consensus.proto"]
  disabled_rules: [core::0134::request-unknown-fields]

# Blockers are one consistent answer, with at most one entry per instance.
- included_paths: ["**/recovery.proto"]
  disabled_rules:
    - core::0158::request-page-token-field
    - core::0158::response-next-page-token-field
    - core::0158::response-plural-first-field

# The verdict on the fleet is the answer; the clusters are its details.
- included_paths: ["**/health.proto"]
  disabled_rules: [core::0158::response-plural-first-field, core::0158::response-repeated-first-field]

# `GroupMemberState` is MySQL's `MEMBER_STATE`; `Status` is true, false or unknown, as in Kubernetes, and no life cycle.
- included_paths: ["**/topology/v1/topology.proto", "**/analysis.proto"]
  disabled_rules: [core::0216::nesting, core::0216::synonyms]
