// Package primacy connects database/sql to the primary of a cluster, and follows it through failovers and switchovers.
package primacy

import (
	"cmp"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/url"
	"slices"
	"strings"
	"time"
)

const defaultWait = 30 * time.Second

// Config names a cluster and the nodes that manage it.
type Config struct {
	// Cluster is its alias or id.
	Cluster string
	// Nodes are given as host:port, by default port 14053.
	Nodes []string
	// TLS has the authority of the nodes, and the certificate of a client without a token; nil means plain text.
	TLS *tls.Config
	// Token is a bearer token. It requires TLS, except on loopback.
	Token string
	// Fallback lists all database servers of the cluster as host:port. While no node responds, they are checked
	// together with the servers of the last answer.
	Fallback []string
	// CacheDir keeps the last answer, for a start while no node responds. The default is "primacy" in os.UserCacheDir.
	CacheDir string
	// NoCache neither reads nor writes that file.
	NoCache bool
	// Wait is how long a new connection waits for a primary, unless its context ends first. The default is 30 s.
	Wait time.Duration
	// Logger gets changes of the primary, and the problems of nodes. The default is slog.Default.
	Logger *slog.Logger
}

// normalized returns a copy with the defaults, and without the white space that files and lists leave in values.
func (config Config) normalized() (Config, error) {
	if config.Cluster == "" || len(config.Nodes) == 0 {
		return config, errors.New("primacy: Cluster and Nodes are required")
	}
	if config.Wait < 0 {
		return config, errors.New("primacy: Wait must not be negative")
	}
	config.Token = strings.TrimSpace(config.Token)
	config.Wait, config.Logger = cmp.Or(config.Wait, defaultWait), cmp.Or(config.Logger, slog.Default())
	var nodes, fallback []string
	for _, node := range config.Nodes {
		node = strings.TrimSpace(node)
		host, _, err := net.SplitHostPort(node)
		if err != nil {
			return config, fmt.Errorf("primacy: %w", err)
		}
		if config.Token != "" && config.TLS == nil && host != "localhost" && !net.ParseIP(host).IsLoopback() {
			return config, errors.New("primacy: a token is sent only over TLS or to loopback; set TLS")
		}
		if !slices.Contains(nodes, node) {
			nodes = append(nodes, node)
		}
	}
	for _, server := range config.Fallback {
		if server = strings.TrimSpace(server); server == "" {
			continue
		}
		parts, err := url.Parse("//" + server)
		if err != nil || parts.Host != server || parts.Hostname() == "" || strings.Contains(server, ",") {
			return config, fmt.Errorf("primacy: %q is not a server such as db1:3306", server)
		}
		fallback = append(fallback, net.JoinHostPort(strings.ToLower(parts.Hostname()), cmp.Or(parts.Port(), "3306")))
	}
	config.Nodes, config.Fallback = nodes, fallback
	return config, nil
}
