package peer

import (
	"errors"
	"log/slog"
	"maps"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/status"
)

const (
	// defaultRepeat is the pause between two log lines that give the same reason for an outage.
	defaultRepeat = time.Minute
	// maxReasons is the maximum number of distinct reasons that are logged per healthLog.repeat interval.
	maxReasons = 8
)

// healthLog logs why a member is unreachable (once a minute), and when the member is back. The messages are the same as in etcd.
// The three connections to a member share one healthLog, so a reason that affects all three is logged once.
type healthLog struct {
	log    *slog.Logger
	id     uint64
	urls   []string
	repeat time.Duration

	mu        sync.Mutex
	broken    map[string]bool      // the streams that are down
	loggedAt  map[string]time.Time // when each reason was logged last
	activeDue bool                 // "peer became active" must be logged once all streams are up
	upSince   time.Time            // when the last broken stream came back
}

func newHealthLog(o *NetworkOptions, id uint64, urls []string) *healthLog {
	return &healthLog{log: o.Logger, id: id, urls: urls, repeat: o.repeat, broken: map[string]bool{}, loggedAt: map[string]time.Time{}, activeDue: true}
}

func (j *healthLog) streamDown(stream string) {
	j.mu.Lock()
	defer j.mu.Unlock()
	if len(j.broken) == 0 && time.Since(j.upSince) > maxSilence {
		clear(j.loggedAt) // log the reason for a new outage at once
	}
	j.broken[stream] = true
}

// failed logs why a stream is down, unless the same reason was logged recently.
func (j *healthLog) failed(stream, message string, err error) {
	reason, now := reasonOf(err), time.Now()
	j.mu.Lock()
	defer j.mu.Unlock()
	maps.DeleteFunc(j.loggedAt, func(_ string, at time.Time) bool { return now.Sub(at) >= j.repeat })
	if _, known := j.loggedAt[reason]; known || len(j.loggedAt) >= maxReasons {
		return
	}
	j.loggedAt[reason], j.activeDue = now, true
	j.log.Warn(message, "remote-peer-id", hex(j.id), "peer-urls", j.urls, "stream", stream, "error", reason)
}

// streamUp records that a stream works. Once all streams work, streamUp logs that the member is active.
func (j *healthLog) streamUp(stream string) {
	j.mu.Lock()
	defer j.mu.Unlock()
	delete(j.broken, stream)
	if len(j.broken) > 0 {
		return
	}
	j.upSince = time.Now()
	if j.activeDue {
		j.activeDue = false
		j.log.Info("peer became active", "peer-id", hex(j.id), "peer-urls", j.urls)
	}
}

// troubled reports whether the last log line said that the member cannot be reached.
func (j *healthLog) troubled() bool {
	j.mu.Lock()
	defer j.mu.Unlock()
	return j.activeDue && len(j.loggedAt) > 0
}

// grpcWrapper matches gRPC's text around a connection error. ownPort matches the local address, which differs at each attempt.
var (
	grpcWrapper = regexp.MustCompile(`^(?:last connection error: )?connection error: desc = (".*")$`)
	ownPort     = regexp.MustCompile(`\b(tcp[46]?) \S+->`)
)

// reasonOf returns an error's text in etcd's form, without the parts that vary between attempts.
func reasonOf(err error) string {
	text := err.Error()
	_, refused := errors.AsType[*refusedError](err)
	if s, ok := status.FromError(err); ok && !refused {
		text = s.Message()
	}
	if m := grpcWrapper.FindStringSubmatch(text); m != nil {
		if inner, err := strconv.Unquote(m[1]); err == nil {
			text = strings.TrimPrefix(strings.TrimPrefix(inner, "transport: "), "Error while dialing: ")
		}
	}
	return ownPort.ReplaceAllString(text, "$1 ")
}
