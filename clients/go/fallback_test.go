package primacy

import (
	"cmp"
	"encoding/json"
	"errors"
	"os"
	"strings"
	"testing"
	"time"
)

// tests/unit/clients/test_client_fallback.py runs the same cases, and describes them.
func TestChoosePrimary(t *testing.T) {
	var cases []struct {
		Name, Expected string
		Last           *struct {
			Members, Replaced []string
			UUID              string
			Closed            bool
		}
		Readings []struct {
			Endpoint, Identity, UUID, ID, Origin, Replicas, GTIDs string
			Silent, Writable, Replicates, Galera                  bool
			Uptime                                                time.Duration
		}
	}
	data, err := os.ReadFile("../testdata/fallback.json")
	if err = cmp.Or(err, json.Unmarshal(data, &cases)); err != nil {
		t.Fatal(err)
	}
	origins, now := map[string]origin{"": originStart, "statement": originStatement}, time.Now()
	for _, given := range cases {
		t.Run(given.Name, func(t *testing.T) {
			var last *lastPrimary
			if known := given.Last; known != nil {
				last = &lastPrimary{"db1", now.Add(-100 * time.Second), known.UUID, known.Closed, known.Members, known.Replaced}
			}
			var readings []reading
			for _, server := range given.Readings {
				if server.Silent {
					readings = append(readings, reading{endpoint: server.Endpoint, err: errors.New("silent")})
					continue
				}
				readings = append(readings, reading{
					endpoint:        server.Endpoint,
					identity:        cmp.Or(server.Identity, server.Endpoint),
					isWritable:      server.Writable,
					time:            now,
					uptime:          cmp.Or(server.Uptime, 1000) * time.Second,
					serverUUID:      server.UUID,
					serverID:        server.ID,
					origin:          origins[server.Origin],
					replicates:      server.Replicates,
					isGalera:        server.Galera,
					isAlone:         server.Replicas != "",
					hadNoReplica:    server.Replicas == "never",
					gtids:           server.GTIDs,
					replicatedGTIDs: server.GTIDs,
				})
			}
			chosen, err := choosePrimary(last, readings)
			if isRefusal := strings.Contains(given.Expected, " "); err != nil && !(isRefusal && strings.Contains(err.Error(), given.Expected)) {
				t.Errorf("got %v, want %s", err, given.Expected)
			} else if err == nil && chosen.endpoint != given.Expected {
				t.Errorf("got %s, want %s", chosen.endpoint, given.Expected)
			}
		})
	}
}
