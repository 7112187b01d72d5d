// Package damage tells clients and operators which stored values are damaged.
//
// [Error] is the error of a request that needs such values. [List] remembers the damaged entries that a server has met. The package
// knows nothing of logs or indexes, and never sees a value.
package damage

import (
	"fmt"
	"strconv"
	"strings"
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
