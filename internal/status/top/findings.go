package top

import (
	"fmt"
	"slices"
	"time"

	"github.com/keelson-io/keelson/internal/protocol/quotapb"
	"github.com/keelson-io/keelson/internal/status/condition"
	"github.com/keelson-io/keelson/internal/status/health"
	"github.com/keelson-io/keelson/internal/status/remedy"
)

// The thresholds of the findings that are no conditions.
const (
	stillActive   = 10 * time.Second // a loop that has paused for longer has ended
	minLoopWrites = 30               // of one key in the window
	minNewKeys    = 50               // of one prefix in the window
	minRecentKeys = 10               // new keys within stillActive
	kubeLoopRate  = 2                // writes a second; a leader renews its lease every two seconds
	loopRate      = 100              // the same outside of Kubernetes, where a key may be a counter
	loopBytes     = 1e6              // bytes a second that make any key a loop
	maxLoops      = 3
)

// evidence is what findings are drawn from.
type evidence struct {
	*Report
	answers []*answer
	quotas  []*quotapb.QuotaStatus
	floods  []*flood
	flags   []string // see Options.Flags
	found   []Finding
}

// findings returns what is wrong. What stops the store comes first, then the culprits, then what they or others have caused.
func (e *evidence) findings() []Finding {
	e.found = []Finding{}
	all := e.conditions()
	urgent := slices.IndexFunc(all, func(c health.Entry) bool { return c.Severity != condition.Critical })
	if urgent < 0 {
		urgent = len(all)
	}
	e.addConditions(all[:urgent])
	e.newKeys()
	e.loops()
	e.fullPrefixes()
	e.addConditions(all[urgent:])
	return e.found
}

func (e *evidence) add(kind, command, format string, args ...any) {
	f := Finding{Kind: kind, Severity: condition.Warning, Text: fmt.Sprintf(format, args...), Command: command}
	if kind == string(condition.AtQuota) {
		f.Condition = condition.AtQuota
	}
	e.found = append(e.found, f)
}

func (e *evidence) command(words ...string) string {
	return remedy.Words(slices.Concat(words, e.flags)).String()
}

// writer returns the subject of a sentence about writes.
func writer(managers []Name, note string) string {
	switch {
	case len(managers) == 0:
		return "A client"
	case note == managersUncertain:
		return "Probably " + managers[0].String()
	}
	return managers[0].String()
}

func (e *evidence) newKeys() {
	for _, f := range e.floods {
		command, remedy := "", "stop it, or cap the prefix near its present size"
		switch {
		case vital(f.where.Prefix):
			remedy = "stop it, because a quota there could stop Kubernetes"
		case f.cut || f.where.Bytes == 0:
		case f.ManagersNote == managersEncrypted: // a limit of bytes could refuse the update that begins a deletion
			command = e.quotaCommand(f.where.Prefix, suggestion{keys: float64(f.where.Keys)})
		default:
			command = e.quotaCommand(f.where.Prefix, suggestion{bytes: float64(f.where.Bytes)})
		}
		e.add("new_keys", command, "%s adds %s keys a second to %s: %s.",
			writer(f.Managers, f.ManagersNote), formatRate(f.NewKeys), prefixText(f.where.Prefix), remedy)
	}
}

func (e *evidence) loops() {
	a, loops := e.answers[0], 0
	for _, k := range a.activity.GetHotKeys() {
		// The loop may have begun within the window.
		r := rateOf(k.GetWrites(), k.GetBytes(), max(1, min(e.WindowSeconds, a.age(k.GetFirstUnixMs()))))
		managers, note := managersOf(k.GetManagers(), k.GetKey())
		foreign := len(k.GetKey().GetResource()) > 0 && !byKubernetes(managers)
		fast := r.Writes >= loopRate || r.Bytes >= loopBytes || foreign && r.Writes >= kubeLoopRate
		if !fast || k.GetWrites() < minLoopWrites || a.age(k.GetLastUnixMs()) > stillActive.Seconds() || loops == maxLoops {
			continue
		}
		loops++
		key, command := Name(k.GetKey().GetPrefix()), ""
		remedy := "or slow it down"
		switch {
		case vital(key):
			remedy = "because a quota there could stop Kubernetes"
		case note == managersEncrypted:
			remedy = "because a write rate could keep an encrypted object from being deleted"
		case !k.GetKey().GetCut(): // the limit allows one write a second, or a tenth of the writes if that is less
			command = e.quotaCommand(key, suggestion{exact: true, writeRate: r.Bytes / max(r.Writes, 10)})
		}
		e.add("hot_key", command, "%s rewrites %s %s times a second: fix its loop, %s.",
			writer(managers, note), key, formatRate(float64(k.GetWrites())/e.WindowSeconds), remedy)
	}
}
