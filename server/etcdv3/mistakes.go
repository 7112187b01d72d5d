package etcdv3

import (
	"context"
	"errors"
	"maps"
	"slices"
	"sync"
	"time"

	pb "go.etcd.io/etcd/api/v3/etcdserverpb"
	"go.etcd.io/etcd/api/v3/v3rpc/rpctypes"
)

const (
	// defaultRequestBytes is etcd's --max-request-bytes. A limit up to tinyRequestBytes is taken for one in the wrong unit.
	defaultRequestBytes = 1536 << 10
	tinyRequestBytes    = defaultRequestBytes / 64
	// mistakeTime is how long a refusal is remembered. condition.Kinds repeats it for the manual.
	mistakeTime = 15 * time.Minute
	// maxStrangers limits the names that are remembered.
	maxStrangers = 64
)

// Mistakes remembers the refusals that point at the server's set-up, and not at the client. Only a refused request touches it.
//
// It is safe for concurrent use, and its zero value is ready.
type Mistakes struct {
	mu        sync.Mutex
	tooLarge  time.Time
	strangers map[string]time.Time
}

// TooLarge reports whether a tiny limit has lately refused a request that etcd's default would allow.
func (m *Mistakes) TooLarge() bool {
	m.mu.Lock()
	defer m.mu.Unlock()
	return !m.tooLarge.IsZero() && time.Since(m.tooLarge) < mistakeTime
}

// Strangers returns the sorted names of the certificates that were lately refused keys, because there was no such user.
func (m *Mistakes) Strangers() []string {
	m.mu.Lock()
	defer m.mu.Unlock()
	maps.DeleteFunc(m.strangers, func(_ string, last time.Time) bool { return time.Since(last) >= mistakeTime })
	return slices.Sorted(maps.Keys(m.strangers))
}

// noteTooLarge is called for a request above the limit.
func (s *Server) noteTooLarge(size int) {
	if m := s.opts.Mistakes; m != nil && s.opts.RequestLimit() <= tinyRequestBytes && size <= defaultRequestBytes {
		m.mu.Lock()
		defer m.mu.Unlock()
		m.tooLarge = time.Now()
	}
}

// noteStrangers is the step that notices a client whose certificate names no user.
func (s *Server) noteStrangers(ctx context.Context, c *unaryCall) (any, error) {
	resp, err := c.next(ctx)
	if errors.Is(err, rpctypes.ErrGRPCPermissionDenied) && needsKeys(c.req) {
		if caller := s.presumedCaller(ctx); caller != nil && s.opts.Store.Index().User(caller.User) == nil {
			s.opts.Mistakes.addStranger(caller.User)
		}
	}
	return resp, err
}

func (m *Mistakes) addStranger(name string) {
	m.mu.Lock()
	defer m.mu.Unlock()
	if m.strangers == nil {
		m.strangers = map[string]time.Time{}
	}
	if _, known := m.strangers[name]; known || len(m.strangers) < maxStrangers {
		m.strangers[name] = time.Now()
	}
}

// needsKeys reports whether a request is of no use without a permission. For etcdctl endpoint health, a refusal is a success.
func needsKeys(req any) bool {
	switch r := req.(type) {
	case *pb.RangeRequest:
		return string(r.Key) != "health"
	case *pb.PutRequest, *pb.DeleteRangeRequest, *pb.TxnRequest:
		return true
	}
	return false
}
