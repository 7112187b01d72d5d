// Package damage tells clients and operators which stored values are damaged.
//
// [Error] is the error of a request that needs such values. [List] remembers the damaged entries that a server has met. The package
// knows nothing of logs or indexes, and never sees a value.
package damage

import (
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"time"

	"github.com/keelson-io/keelson/internal/base/wait"
)

// Value names one version of a key.
type Value struct {
	Key      string
	Revision int64
}

const (
	// maxKey is how many bytes of a key a message shows, and maxNamed is how many keys. gRPC sends a message in a header, and many
	// clients refuse headers above 8 KiB. A quoted byte takes at most four bytes there.
	maxKey   = 300
	maxNamed = 3
)

// quote returns a key in a form that is safe for terminals and headers. A long key is cut.
func quote(key string) string {
	if len(key) > maxKey {
		return strconv.QuoteToASCII(key[:maxKey]) + "..."
	}
	return strconv.QuoteToASCII(key)
}

func (v Value) String() string { return fmt.Sprintf("key %s at revision %d", quote(v.Key), v.Revision) }

// Error is the error of a request that needs damaged data.
type Error struct {
	// Count is the number of damaged values that the request needs. It is 0 if the damage is not limited to values.
	Count int
	// Values names some or all of them.
	Values []Value
	// Done is set if the request has taken effect, and only its response is lost.
	Done bool
	// Cause is the error of the storage. It may name files.
	Cause error
}

// Message returns the text for a client. It leaves out the cause.
func (e *Error) Message() string {
	var names []string
	for _, v := range e.Values[:min(len(e.Values), maxNamed)] {
		names = append(names, v.String())
	}
	if more := e.Count - len(names); more > 0 && len(names) > 0 {
		names = append(names, fmt.Sprintf("and %d more", more))
	}
	var text string
	switch {
	case len(names) == 0:
		text = "stored data is damaged: the server's log says where, and how to fix it"
	case e.Count == 1:
		text = "the stored value of " + names[0] + " is damaged"
	default:
		text = fmt.Sprintf("%d stored values are damaged: %s", e.Count, strings.Join(names, ", "))
	}
	if e.Done {
		return "keelson: the request has taken effect, but no response can be sent: " + text
	}
	return "keelson: " + text
}

func (e *Error) Error() string {
	text := strings.TrimPrefix(e.Message(), "keelson: ")
	if e.Cause == nil {
		return text
	}
	return text + ": " + e.Cause.Error()
}

// Unwrap returns the cause.
func (e *Error) Unwrap() error { return e.Cause }

// Harm says what a damaged entry costs. A higher Harm is worse.
type Harm int

const (
	// Unneeded is a value that is compacted, or that belongs to no key.
	Unneeded Harm = iota
	// Old is a version that was overwritten or deleted. Snapshots and reads of the past need it until a compaction.
	Old
	// Current is the present value of a key.
	Current
	// Unreadable is an entry with damage outside of its value. The server may not start again.
	Unreadable
)

// Entry is a damaged entry of a log. Its Value is zero if no key is known.
type Entry struct {
	Position int64
	Value
	Harm Harm
}

// ReadError is the error of a disk that refuses a read. The data may be intact.
type ReadError struct {
	Path  string
	Cause error
	// Whole is set if the file's header cannot be read either. Otherwise the failure counts as damage, like a bad sector.
	Whole bool
}

func (u *ReadError) Error() string {
	text := "the file " + u.Path + " cannot be read: " + u.Cause.Error()
	if u.Whole {
		return text
	}
	return "a part of " + text
}

func (u *ReadError) Unwrap() error { return u.Cause }

// WhollyUnreadable reports whether err says that nothing of a file can be read.
func WhollyUnreadable(err error) bool {
	u, ok := errors.AsType[*ReadError](err)
	return ok && u.Whole
}

// MaxListed bounds a List. A full list ignores further entries.
const MaxListed = 4096

// List holds the log positions that are known to be damaged. It is safe for concurrent use.
type List struct {
	mu      sync.Mutex
	entries map[int64]Value // the zero Value stands for an entry without a known key
	found   int64
	added   chan struct{}
}

// NewList returns an empty list.
func NewList() *List { return &List{entries: make(map[int64]Value), added: make(chan struct{}, 1)} }

// Add lists a position, and reports whether it was added. The result is false if the position is listed already, or the list is full.
func (l *List) Add(position int64, v Value) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	old, listed := l.entries[position]
	if listed && old == (Value{}) {
		l.entries[position] = v
	}
	if listed || len(l.entries) == MaxListed {
		return false
	}
	l.entries[position] = v
	l.found++
	wait.Nudge(l.added)
	return true
}

// Added returns a channel that gets a signal after an Add. It has one receiver.
func (l *List) Added() <-chan struct{} { return l.added }

// Get returns the name of a listed position.
func (l *List) Get(position int64) (v Value, listed bool) {
	l.mu.Lock()
	defer l.mu.Unlock()
	v, listed = l.entries[position]
	return v, listed
}

// Remove takes a position off the list.
func (l *List) Remove(position int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	delete(l.entries, position)
}

// Positions returns the listed positions in ascending order.
func (l *List) Positions() []int64 {
	l.mu.Lock()
	defer l.mu.Unlock()
	return slices.Sorted(maps.Keys(l.entries))
}

// Counts returns how many positions are listed now, and how many were ever added.
func (l *List) Counts() (listed, found int64) {
	l.mu.Lock()
	defer l.mu.Unlock()
	return int64(len(l.entries)), l.found
}

// Stats are a server's figures for metrics.
type Stats struct {
	// Damaged counts the entries that are known to be damaged now. Found and Healed are totals since the server started.
	Damaged, Found, Healed int64
	// Unchecked is the position up to which entries may lack checksums.
	Unchecked int64
	// Interval is the time between the patrol's rounds, or 0 if this server does not patrol.
	Interval time.Duration
	// LastRound is when the last complete round ended, in Unix seconds. It is 0 before the first one.
	LastRound int64
}
