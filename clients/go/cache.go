package primacy

import (
	"bytes"
	"context"
	"crypto/sha256"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/proto"

	"primacy/client/internal/consensusv1"
)

// An unchanged answer is saved again after this time, because its age is compared with the uptime of servers.
const refreshCache = 10 * time.Minute

// answer is a response, with the time at which a node last confirmed it.
type answer struct {
	response *consensusv1.WatchPrimaryResponse
	time     time.Time
	isCached bool
}

// answerCache keeps the last answer in a file. The Python client reads and writes the same file.
type answerCache struct {
	key, file string
	logger    *slog.Logger
	// saved is guarded by the lock of the follower.
	saved   answer
	pending chan answer
	// done is closed after the last write.
	done chan struct{}
}

type cacheContent struct {
	Key      string          `json:"key"`
	Time     float64         `json:"time"`
	Response json.RawMessage `json:"response"`
}

// startCache returns nil if there is no cache. A goroutine writes the file, so that a slow disk delays no failover.
func startCache(ctx context.Context, config Config) *answerCache {
	if config.NoCache {
		return nil
	}
	directory := config.CacheDir
	if directory == "" {
		// The file names the servers that get the database password, so a shared directory is no substitute.
		base, err := os.UserCacheDir()
		if err != nil {
			config.Logger.Warn("primacy: cannot save the primary for a start without nodes; set CacheDir", "error", err)
			return nil
		}
		directory = filepath.Join(base, "primacy")
	}
	// Staging and production often have clusters with the same name, so the nodes are part of the key.
	nodes := strings.Fields(strings.ToLower(strings.Join(config.Nodes, " ")))
	slices.Sort(nodes)
	key := config.Cluster + " " + strings.Join(slices.Compact(nodes), " ")
	digest := sha256.Sum256([]byte(key))
	c := &answerCache{
		key:     key,
		file:    filepath.Join(directory, fmt.Sprintf("%x.json", digest[:8])),
		logger:  config.Logger,
		pending: make(chan answer, 1),
		done:    make(chan struct{}),
	}
	go c.writePending(ctx)
	return c
}

// load returns nil if there is no file, or it is damaged or belongs to another cluster.
func (c *answerCache) load() *answer {
	saved, err := c.read()
	if err != nil && !errors.Is(err, fs.ErrNotExist) {
		c.logger.Warn("primacy: ignoring the cached answer", "file", c.file, "error", err)
	}
	return saved
}

func (c *answerCache) read() (*answer, error) {
	data, err := os.ReadFile(c.file)
	if err != nil {
		return nil, err
	}
	var content cacheContent
	if err := json.Unmarshal(bytes.TrimPrefix(data, []byte("\ufeff")), &content); err != nil {
		return nil, err
	}
	response := new(consensusv1.WatchPrimaryResponse)
	if err := (protojson.UnmarshalOptions{DiscardUnknown: true}).Unmarshal(content.Response, response); err != nil {
		return nil, err
	}
	if content.Key != c.key || response.GetPrimary().GetEndpoint() == "" {
		return nil, errors.New("it has no answer for this cluster")
	}
	saved := &answer{response: response, isCached: true}
	// After a step of the clock, the age is unknown, and every server may have restarted since.
	if age := time.Since(time.UnixMilli(int64(content.Time * 1000))); age >= 0 {
		saved.time = time.Now().Add(-age)
	}
	return saved, nil
}

// save writes an answer in the background, unless the file has it already.
func (c *answerCache) save(newest answer) {
	response := proto.CloneOf(newest.response)
	response.Revision, response.Changed, response.ExpiringCredential, response.Primary.Drain = 0, false, nil, nil
	if proto.Equal(response, c.saved.response) && newest.time.Sub(c.saved.time) < refreshCache {
		return
	}
	c.saved = answer{response: response, time: newest.time}
	select {
	case <-c.pending:
	default:
	}
	c.pending <- c.saved
}

func (c *answerCache) writePending(ctx context.Context) {
	defer close(c.done)
	hasWarned := false
	for ctx.Err() == nil || len(c.pending) > 0 {
		select {
		case next := <-c.pending:
			if err := c.write(next); err != nil && !hasWarned {
				c.logger.Warn("primacy: cannot save the primary for a start without nodes; set CacheDir", "error", err)
				hasWarned = true
			}
		case <-ctx.Done():
		}
	}
}

// write replaces the file atomically: several processes of an application share it.
func (c *answerCache) write(next answer) error {
	response, err := protojson.Marshal(next.response)
	if err != nil {
		return err
	}
	if err := os.MkdirAll(filepath.Dir(c.file), 0o700); err != nil {
		return err
	}
	file, err := os.CreateTemp(filepath.Dir(c.file), filepath.Base(c.file)+".")
	if err != nil {
		return err
	}
	defer os.Remove(file.Name())
	content := cacheContent{c.key, float64(next.time.UnixMilli()) / 1000, response}
	if err := errors.Join(json.NewEncoder(file).Encode(content), file.Sync(), file.Close()); err != nil {
		return err
	}
	return os.Rename(file.Name(), c.file)
}
