package kube

import (
	"regexp"
	"strings"
	"testing"

	"google.golang.org/protobuf/encoding/protowire"
)

// The tests of package mvcc send whole requests, and cover the forms of objects and the reserves.

func exemptField(number protowire.Number, content string) string {
	return string(protowire.AppendString(protowire.AppendTag(nil, number, protowire.BytesType), content))
}

func ofKind(kind string) string { return "k8s\x00" + exemptField(1, exemptField(2, kind)) }

// TestLimits tries each limit from both sides.
func TestLimits(t *testing.T) {
	const (
		encrypted = "k8s:enc:aescbc:v1:"
		lease     = "/red/other-root/masterleases/a" // its reserve has 10,000 keys and 2 MB
	)
	for name, c := range map[string]struct {
		key, value          string
		adds, excess, taken QuotaUse
		passes              bool
	}{
		"a lease":                     {value: ofKind("Lease"), adds: QuotaUse{0, maxGrowth}, passes: true},
		"a job":                       {value: ofKind("Job"), passes: true},
		"a volume":                    {value: ofKind("PersistentVolume"), passes: true},
		"a pod":                       {value: ofKind("Pod")},
		"a lease that grows too much": {value: ofKind("Lease"), adds: QuotaUse{0, maxGrowth + 1}},
		"a new lease":                 {value: ofKind("Lease"), adds: QuotaUse{1, 1}},

		"the longest revision": {key: "compact_rev_key", value: strings.Repeat("9", maxRevision), adds: QuotaUse{1, 1}, passes: true},
		"a longer value":       {key: "compact_rev_key", value: strings.Repeat("9", maxRevision+1), adds: QuotaUse{1, 1}},

		"encrypted":                      {value: encrypted, adds: QuotaUse{0, maxOpaque}, excess: QuotaUse{0, 100}, passes: true},
		"encrypted, and grows too much":  {value: encrypted, adds: QuotaUse{0, maxOpaque + 1}},
		"encrypted, in too full a scope": {value: encrypted, adds: QuotaUse{0, 1}, excess: QuotaUse{0, 101}},

		"the last of a reserve":         {key: lease, value: encrypted, adds: QuotaUse{1, 10}, taken: QuotaUse{9_999, 2e6 - 10}, excess: QuotaUse{10_000, 2e6}, passes: true},
		"a reserve without keys":        {key: lease, value: encrypted, adds: QuotaUse{1, 10}, taken: QuotaUse{10_000, 0}},
		"a reserve without bytes":       {key: lease, value: encrypted, adds: QuotaUse{1, 10}, taken: QuotaUse{0, 2e6 - 9}},
		"another root, in a full scope": {key: lease, value: encrypted, adds: QuotaUse{1, 10}, excess: QuotaUse{0, 2e6 + 1}},
		"the own root, in a full scope": {key: "/red/masterleases/a", value: encrypted, adds: QuotaUse{1, 10}, excess: QuotaUse{0, 2e6 + 1}, passes: true},
		"a reserve, but no object":      {key: lease, value: "text", adds: QuotaUse{1, 10}},
	} {
		p := QuotaPut{Key: c.key, Value: []byte(c.value), Adds: c.adds}
		s := QuotaScope{Name: "/red/", QuotaPrefix: "/", MaxBytes: 10_000, Excess: c.excess, AtMost: func(_ string, most QuotaUse) bool { return c.taken.within(most) }}
		if got := p.Passes(s); got != c.passes {
			t.Errorf("%s: Passes = %v, want %v", name, got, c.passes)
		}
	}
}

// FuzzPasses checks that only a value that may be a Kubernetes object passes a full quota. The commit loop reads these values.
func FuzzPasses(f *testing.F) {
	f.Add([]byte(ofKind("Lease")))
	f.Add([]byte(ofKind("Pod") + exemptField(2, exemptField(1, exemptField(1, "web")+"\x38\x05"+exemptField(9, "\x08\x01")))))
	f.Add([]byte(`{"metadata":{"deletionTimestamp":"2026-11-26T18:00:00Z"}}`))
	mayBeObject := regexp.MustCompile(`^k8s\x00|^\x00k8s|deletionTimestamp|kind`)
	f.Fuzz(func(t *testing.T, value []byte) {
		p := QuotaPut{Key: "k", Value: value, Adds: QuotaUse{Bytes: 1}}
		if p.Passes(QuotaScope{MaxBytes: 10, Excess: QuotaUse{Bytes: 2}}) && !mayBeObject.Match(value) {
			t.Errorf("%q passes a full quota", value)
		}
	})
}
