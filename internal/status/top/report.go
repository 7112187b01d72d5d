// Package top finds out what fills a store and who writes to it, for "keelson top". It asks all servers, adds up their
// answers, and builds a Report. The table, the JSON, the live view and the HTML page all show that one value.
// Stores does the like for the stores of a "keelson host".
//
// The package is a client. It knows no storage and no flags, and sees only what the user may read.
//
// Invariants:
//
//  1. Nothing is counted twice, however many endpoints lead to one server.
//  2. A report names each server whose counts it lacks.
//  3. A report holds no value of any key.
//  4. Text from outside is a Name, and reaches the output only through Name.String.
//
// A Report is not changed after it is returned, so goroutines may share it.
package top

import (
	"fmt"
	"math"
	"strconv"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/dustin/go-humanize"

	"github.com/keelson-io/keelson/server/condition"
)

// Report is what all servers of a store have said at one moment. Its JSON form is the output of "keelson top --json".
// It holds no value of any key. Sizes are bytes, and rates are per second.
type Report struct {
	Time   time.Time `json:"time"`
	Prefix Name      `json:"prefix"` // selects Space and HotKeys, and the Writes that are below it or contain it
	// Restricted is set if the user is not root. The report then has only what the user may read, and Store has only the alarms.
	Restricted bool     `json:"restricted"`
	Servers    []Server `json:"servers"`
	Store      Summary  `json:"store"`
	// Findings lists what is wrong, the most urgent first. It is empty for a healthy store.
	Findings []Finding `json:"findings"`
	// Notes say what the report lacks, such as the counts of a server that did not answer. Every view must show them.
	Notes []string `json:"notes"`

	// Space is the prefix itself. Its children are resources, theirs are namespaces, and theirs are keys.
	Space Space `json:"space"`

	// WindowSeconds is the time over which the rates are averaged.
	WindowSeconds float64 `json:"window_seconds"`
	// StepSeconds is the time between two points of a series. All series have one length, and end at Time.
	StepSeconds float64 `json:"step_seconds"`
	// Total is the sum of all writes that the user may see.
	Total    Writes    `json:"total"`
	Writes   []Writes  `json:"writes"`   // by prefix, the busiest first
	HotKeys  []HotKey  `json:"hot_keys"` // the busiest first
	Clients  []Client  `json:"clients"`  // the busiest first
	Managers []Manager `json:"managers"` // the busiest first
}

// Server is one server of the store.
type Server struct {
	ID       uint64 `json:"-"`
	Name     Name   `json:"name"`
	Endpoint Name   `json:"endpoint"`
	Error    Name   `json:"error,omitempty"` // why the report lacks this server's counts
}

// Summary is the head of a report.
type Summary struct {
	Revision int64 `json:"revision"`
	// Bytes is the size that counts against the quota, on the fullest server. BytesInUse leaves out the file's free space.
	Bytes      int64 `json:"bytes"`
	BytesInUse int64 `json:"bytes_in_use"`
	QuotaBytes int64 `json:"quota_bytes"` // 0: none
	// Growth is negative if the store shrinks. GrowthSeconds is the time over which it was measured; 0: not yet.
	Growth        float64 `json:"growth_bytes_per_second"`
	GrowthSeconds float64 `json:"growth_measured_seconds"`
	// The pointers are nil if the figure is unknown, or if there is no such event.
	FullInSeconds        *float64 `json:"full_in_seconds"`
	SyncSeconds          *float64 `json:"sync_seconds"` // the 99th percentile, on the slowest server
	CompactionAgeSeconds *float64 `json:"compaction_age_seconds"`
	CompactRevision      int64    `json:"compact_revision"` // 0: never compacted
	BackupAgeSeconds     *float64 `json:"backup_age_seconds"`
	BackupConfigured     bool     `json:"backup_configured"`
	Alarms               []string `json:"alarms"` // NOSPACE, CORRUPT
}

// Finding is one thing that is wrong. Its texts are safe to print.
type Finding struct {
	Kind    string `json:"kind"`              // a fixed word for scripts
	Text    string `json:"text"`              // what is wrong
	Command string `json:"command,omitempty"` // a line for a shell
	// Condition is empty for a finding that only top can make.
	Condition condition.Name     `json:"condition,omitempty"`
	Severity  condition.Severity `json:"severity"`
}

// Space is the space that a prefix or a key takes. Bytes count keys and values.
type Space struct {
	Prefix       Name   `json:"prefix"`                  // the whole prefix, or the whole key
	PrefixBase64 []byte `json:"prefix_base64,omitempty"` // set if the prefix is not printable
	IsKey        bool   `json:"is_key,omitempty"`
	Keys         int64  `json:"keys"`
	Bytes        int64  `json:"bytes"`     // of the current versions
	OldBytes     int64  `json:"old_bytes"` // of replaced values and deleted keys
	// Children are the largest parts, the largest first. They may add up to less than the whole, and are absent below some depth.
	Children []Space `json:"children,omitempty"`
	More     int64   `json:"more,omitempty"` // the number of smaller parts that Children leaves out
}

// Rate is a rate of puts and deletes.
type Rate struct {
	Writes float64 `json:"writes_per_second"`
	Bytes  float64 `json:"bytes_per_second"`
}

// Writes describes the writes below one prefix.
type Writes struct {
	Prefix       Name   `json:"prefix"`
	PrefixBase64 []byte `json:"prefix_base64,omitempty"`
	Rate
	NewKeys  float64 `json:"new_keys_per_second"` // created less deleted
	Managers []Name  `json:"managers"`            // the field managers that write here, the busiest first
	Series   []Rate  `json:"series"`              // the oldest first
	// ManagersNote is "encrypted" or "no managedFields" if that is why Managers is empty, or "uncertain" if the first manager is a weak guess.
	ManagersNote string `json:"managers_note,omitempty"`
}

// HotKey is a key that is written often.
type HotKey struct {
	Key       Name   `json:"key"`
	KeyBase64 []byte `json:"key_base64,omitempty"`
	Rate
	Managers     []Name `json:"managers"`
	ManagersNote string `json:"managers_note,omitempty"` // as in Writes
	// Fields names the fields that differ between the last versions, the most often changed first.
	Fields []Name `json:"changing_fields"`
	// FieldsNote says why Fields is empty, if the versions were asked for. It is safe to print.
	FieldsNote string `json:"changing_fields_note,omitempty"`
}

// Client is a user, a certificate and an address. Each may be empty.
type Client struct {
	User        Name    `json:"user"`
	Certificate Name    `json:"certificate"`
	Address     Name    `json:"address"`
	Requests    float64 `json:"requests_per_second"`
	Writes      float64 `json:"writes_per_second"` // the requests that may write
	ReadBytes   float64 `json:"read_bytes_per_second"`
	Watches     int64   `json:"watches"`
}

// Manager is a field manager of Kubernetes that writes below one prefix. Its rate is estimated from a sample.
type Manager struct {
	Name   Name `json:"name"`
	Prefix Name `json:"prefix"`
	Rate
}

// Name is text that clients or servers chose, such as a key. It may hold any bytes. Show it only through String.
type Name string

// String returns the name. It quotes a name that is not plain, as Go does, so different names stay different.
func (n Name) String() string {
	if n.plain() {
		return string(n)
	}
	return strconv.Quote(string(n))
}

// MarshalText makes JSON show a name as a terminal does.
func (n Name) MarshalText() ([]byte, error) { return []byte(n.String()), nil }

// plain reports whether the name has only visible characters and spaces, and does not look quoted.
func (n Name) plain() bool {
	s := string(n)
	return utf8.ValidString(s) && !strings.HasPrefix(s, `"`) && !strings.ContainsFunc(s, func(r rune) bool { return !unicode.IsPrint(r) })
}

// binary returns the name for a field that ends in _base64, or nil if the name is plain.
func (n Name) binary() []byte {
	if n.plain() {
		return nil
	}
	return []byte(n)
}

// formatBytes returns a size such as "1.5 MB".
func formatBytes[T int64 | float64](n T) string {
	if n < 0 {
		return "-" + formatBytes(-n)
	}
	return humanize.Bytes(uint64(math.Round(float64(n))))
}

// formatRate returns a number of events a second. Only small ones have a decimal.
func formatRate(r float64) string {
	switch {
	case r == 0 || math.Abs(r) >= 9.95:
		return fmt.Sprintf("%.0f", r)
	case math.Abs(r) < 0.05:
		return "~0"
	}
	return fmt.Sprintf("%.1f", r)
}

// formatSeconds returns a duration in one unit, such as "40 min".
func formatSeconds(s float64) string {
	switch {
	case s < 0.00995:
		return fmt.Sprintf("%.1f ms", max(s, 0)*1000)
	case s < 1:
		return fmt.Sprintf("%.0f ms", s*1000)
	case s < 100:
		return fmt.Sprintf("%.0f s", s)
	case s < 100*60:
		return fmt.Sprintf("%.0f min", s/60)
	case s < 48*3600:
		return fmt.Sprintf("%.0f h", s/3600)
	}
	return fmt.Sprintf("%.0f days", s/86400)
}
