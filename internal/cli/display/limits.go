package display

import (
	"fmt"
	"strings"

	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/node/quota"
	"github.com/keelson-io/keelson/internal/protocol/quotapb"
)

// QuotaName names the keys of a quota in a sentence.
func QuotaName(l *quotapb.QuotaLimits) string {
	if l.Exact {
		return fmt.Sprintf("the exact key %q", l.Prefix)
	}
	if l.Each {
		return fmt.Sprintf("each child of %q", l.Prefix)
	}
	return fmt.Sprintf("%q", l.Prefix)
}

// LimitFlags returns the flags that set these limits.
func LimitFlags(l *quotapb.QuotaLimits) string {
	var all []string
	if l.Bytes > 0 {
		all = append(all, "--bytes "+quota.Size(l.Bytes))
	}
	if l.Keys > 0 {
		all = append(all, fmt.Sprint("--keys ", l.Keys))
	}
	if l.WriteRate > 0 {
		all = append(all, "--write-rate "+quota.Size(l.WriteRate)+"/s")
	}
	return strings.Join(all, " ")
}

// LimitsJSON has the limits of a quota. A limit of 0 means no limit.
type LimitsJSON struct {
	Prefix    string `json:"prefix"`
	Base64    []byte `json:"prefix_base64,omitempty"`
	Bytes     int64  `json:"bytes"`
	Keys      int64  `json:"keys"`
	WriteRate int64  `json:"write_rate"`
	Each      bool   `json:"each"`
	Exact     bool   `json:"exact,omitempty"`
}

// LimitsAsJSON returns nil for nil.
func LimitsAsJSON(l *quotapb.QuotaLimits) *LimitsJSON {
	if l == nil {
		return nil
	}
	return &LimitsJSON{string(l.Prefix), printable.BinaryKey(l.Prefix), l.Bytes, l.Keys, l.WriteRate, l.Each, l.Exact}
}
