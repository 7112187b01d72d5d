package config

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"sort"
	"strconv"
	"strings"
	"time"
)

// An alias is the name that an older release of etcd had for a flag, or for a feature gate.
type alias struct {
	old  string
	flag string // the flag that replaces old, if any
	gate string // the feature gate that replaces old, if any
}

func aliases() []alias {
	var all []alias
	for _, name := range []string{
		"compact-hash-check-time", "corrupt-check-time", "compaction-batch-limit", "compaction-sleep-interval",
		"watch-progress-notify-interval", "warning-apply-duration", "warning-unary-request-duration",
		"bootstrap-defrag-threshold-megabytes", "memory-mlock", "snapshot-catchup-entries", "max-learners",
		"downgrade-check-time", "peer-skip-client-san-verification", "enable-distributed-tracing",
		"distributed-tracing-address", "distributed-tracing-service-name", "distributed-tracing-instance-id",
		"distributed-tracing-sampling-rate", "backend-bbolt-freelist-type",
	} {
		all = append(all, alias{old: "experimental-" + name, flag: name})
	}
	return append(all,
		alias{old: "experimental-snapshot-catch-up-entries", flag: "snapshot-catchup-entries"},
		alias{old: "experimental-initial-corrupt-check", gate: "InitialCorruptCheck"},
		alias{old: "experimental-compact-hash-check-enabled", gate: "CompactHashCheck"},
		alias{old: "experimental-enable-lease-checkpoint", gate: "LeaseCheckpoint"},
		alias{old: "experimental-enable-lease-checkpoint-persist", gate: "LeaseCheckpointPersist"},
		alias{old: "experimental-txn-mode-write-with-shared-buffer", gate: "TxnModeWriteWithSharedBuffer"},
		alias{old: "experimental-stop-grpc-service-on-defrag", gate: "StopGRPCServiceOnDefrag"},
		alias{old: "experimental-set-member-localaddr", gate: "SetMemberLocalAddr"},
		alias{old: "experimental-enable-v2v3"},
		alias{old: "experimental-wait-cluster-ready-timeout"},
	)
}

// aliasValue is the flag.Value of an old flag name. It only stores the text, which applyAliases later copies to the new flag or gate.
type aliasValue struct {
	alias
	isBool bool
	text   string
}

func (v *aliasValue) String() string   { return v.text }
func (v *aliasValue) IsBoolFlag() bool { return v.isBool }

// Form describes the values that Set accepts. Set refuses only those of a gate.
func (v *aliasValue) Form() string { return "true or false" }

func (v *aliasValue) Set(text string) error {
	if v.gate != "" {
		if _, err := strconv.ParseBool(text); err != nil {
			return errParse
		}
	}
	v.text = text
	return nil
}

// aliases defines the older flag names. The help text omits them, because they would double its length.
func (f *flags) aliases() {
	for _, a := range aliases() {
		v := &aliasValue{alias: a, isBool: a.gate != ""}
		if a.flag != "" {
			b, ok := f.Lookup(a.flag).Value.(interface{ IsBoolFlag() bool })
			v.isBool = ok && b.IsBoolFlag()
		}
		f.Var(v, a.old, "")
	}
}

// applyAliases copies each alias's value to the flag or gate that replaces the alias. A flag or gate that is already set keeps its value.
// The map parameter holds the names of the flags that are set. When applyAliases sets a flag, it adds that flag's name to the map.
func (f *flags) applyAliases(given map[string]bool) ([]Warning, error) {
	gates := f.Lookup("feature-gates").Value.(Gates)
	var warnings []Warning
	for _, a := range aliases() {
		if !given[a.old] {
			continue
		}
		warnings = append(warnings, a.warning())
		text := f.Lookup(a.old).Value.String()
		switch {
		case a.flag != "" && !given[a.flag]:
			if err := f.set(a.flag, text); err != nil {
				return warnings, usageError{fmt.Errorf("invalid value %q for flag -%s: %w", text, a.old, err)}
			}
			given[a.flag] = true
		case a.gate != "":
			if _, own := gates[a.gate]; !own {
				gates[a.gate], _ = strconv.ParseBool(text)
			}
		}
	}
	return warnings, nil
}

func (a alias) warning() Warning {
	switch {
	case a.flag != "":
		return Warning{a.old, "option has been renamed: use --" + a.flag}
	case a.gate != "":
		return Warning{a.old, "option has become a feature gate: use --feature-gates=" + a.gate + "=true|false"}
	}
	return Warning{a.old, "option has no effect: etcd has dropped it"}
}

// An inertFlag is an etcd flag that has no effect in Keelson. Its value is checked and discarded.
type inertFlag struct {
	name string
	why  string
	into any // a pointer that receives the value, or a choices that lists the allowed values
}

func inertFlags() []inertFlag {
	const (
		files = "Keelson has no such files"
		bbolt = "the data is not kept in bbolt"
		v2    = "there is no version 2 store"
	)
	return []inertFlag{
		{"max-snapshots", files, new(uint)},
		{"max-wals", files, new(uint)},
		{"backend-bbolt-freelist-type", bbolt, new(string)},
		{"backend-batch-interval", "requests that wait are committed together, without a timer", new(time.Duration)},
		{"backend-batch-limit", "requests that wait are committed together, without a timer", new(int)},
		{"memory-mlock", "Keelson does not map its database into memory", new(bool)},
		{"initial-election-tick-advance", "elections have no ticks to skip", new(bool)},
		{"downgrade-check-time", "there is no downgrade to monitor", new(time.Duration)},
		{"v2-deprecation", v2, choices{[]string{"write-only", "write-only-skip-check", "write-only-drop-data", "gone"}}},
	}
}

func (f *flags) inert() {
	f.begin("Accepted for compatibility with etcd, but ignored").unused = true
	for _, in := range inertFlags() {
		usage := "No effect: " + in.why + "."
		switch into := in.into.(type) {
		case *string:
			f.text(into, in.name, usage)
		case *bool:
			f.boolean(into, in.name, usage)
		case *uint:
			f.uint(into, in.name, usage)
		case *int:
			f.int(into, in.name, usage)
		case *time.Duration:
			f.duration(into, in.name, usage)
		case choices:
			f.value(into, in.name, usage)
		}
	}
}

// deprecated returns etcd's deprecation notice for a flag, if there is one. Scripts search for these texts.
func deprecated(flag string) string {
	switch flag {
	case "max-snapshots":
		return "--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8. "
	case "v2-deprecation":
		return "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value is enforced, ignoring user input. "
	}
	return ""
}

func inertWarnings(given map[string]bool) []Warning {
	var ws []Warning
	for _, in := range inertFlags() {
		if given[in.name] {
			ws = append(ws, Warning{Flag: in.name, Text: deprecated(in.name) + "option has no effect: " + in.why})
		}
	}
	return ws
}

// obsolete defines very old flags, which etcd accepts silently.
func (f *flags) obsolete() {
	for _, name := range []string{
		"cluster-active-size", "cluster-remove-delay", "cluster-sync-interval", "config", "force",
		"max-result-buffer", "max-retry-attempts", "peer-heartbeat-interval", "peer-election-timeout",
		"retry-interval", "snapshot", "v", "vv", "test.coverprofile", "test.outputdir",
	} {
		f.Var(obsolete{}, name, "")
	}
}

type obsolete struct{}

func (obsolete) String() string   { return "" }
func (obsolete) Set(string) error { return nil }
func (obsolete) IsBoolFlag() bool { return true }

// Gates are the feature gates that were set. A gate that was not set has etcd's default.
type Gates map[string]bool

type stage string

const (
	alpha stage = "ALPHA"
	beta  stage = "BETA"

	allAlpha = "AllAlpha"
	allBeta  = "AllBeta"
)

type gate struct {
	name  string
	stage stage
	on    bool
}

// knownGates returns the feature gates of etcd 3.7. Most control etcd internals and have no effect in Keelson; see hasEffect.
func knownGates() []gate {
	return []gate{
		{allAlpha, alpha, false},
		{allBeta, beta, false},
		{"CompactHashCheck", alpha, false},
		{"FastLeaseKeepAlive", beta, true},
		{"InitialCorruptCheck", alpha, false},
		{"LeaseCheckpoint", alpha, false},
		{"LeaseCheckpointPersist", alpha, false},
		{"PriorityRequest", alpha, false},
		{"SetMemberLocalAddr", alpha, false},
		{"StopGRPCServiceOnDefrag", alpha, false},
		{"TxnModeWriteWithSharedBuffer", beta, true},
	}
}

// hasEffect reports whether the named gate has an effect in Keelson.
func hasEffect(name string) bool {
	return name == "InitialCorruptCheck" || name == "CompactHashCheck" || name == "SetMemberLocalAddr"
}

// inert returns the gates that are set but have no effect.
func (g Gates) inert() Gates {
	inert := maps.Clone(g)
	maps.DeleteFunc(inert, func(name string, _ bool) bool { return hasEffect(name) })
	return inert
}

// Feature is a feature gate that has an effect in Keelson.
type Feature struct {
	Name, Stage string
	Enabled     bool
}

// Features returns the state of the gates that have an effect.
func (g Gates) Features() (features []Feature) {
	for _, known := range knownGates() {
		if hasEffect(known.name) {
			features = append(features, Feature{known.name, string(known.stage), g.Enabled(known.name)})
		}
	}
	return features
}

func gateNamed(name string) (gate, bool) {
	all := knownGates()
	i := slices.IndexFunc(all, func(g gate) bool { return g.name == name })
	if i < 0 {
		return gate{}, false
	}
	return all[i], true
}

// String returns the gates that were set as a comma-separated list of name=bool.
func (g Gates) String() string {
	pairs := make([]string, 0, len(g))
	for name, on := range g {
		pairs = append(pairs, fmt.Sprintf("%s=%t", name, on))
	}
	sort.Strings(pairs)
	return strings.Join(pairs, ",")
}

// Set parses a comma-separated list of name=bool. AllAlpha sets every alpha gate that has no value yet. AllBeta works likewise.
func (g Gates) Set(list string) error {
	given := map[string]bool{}
	for pair := range strings.SplitSeq(list, ",") {
		if pair == "" {
			continue
		}
		name, value, found := strings.Cut(pair, "=")
		name, value = strings.TrimSpace(name), strings.TrimSpace(value)
		if !found {
			return fmt.Errorf("missing bool value for %s", name)
		}
		on, err := strconv.ParseBool(value)
		if err != nil {
			return fmt.Errorf("invalid value of %s=%s, err: %w", name, value, err)
		}
		if _, ok := gateNamed(name); !ok {
			return fmt.Errorf("unrecognized feature gate: %s", name)
		}
		given[name] = on
	}
	maps.Copy(g, given)
	g.spread(given)
	return nil
}

// spread copies the value of AllAlpha, if given, to every unset alpha gate. It does the same for AllBeta and the beta gates.
func (g Gates) spread(given map[string]bool) {
	for all, stage := range map[string]stage{allAlpha: alpha, allBeta: beta} {
		on, ok := given[all]
		if !ok {
			continue
		}
		for _, known := range knownGates() {
			if _, own := g[known.name]; !own && known.stage == stage {
				g[known.name] = on
			}
		}
	}
}

// UnmarshalJSON parses a JSON string that holds a comma-separated list, as in a configuration file.
func (g *Gates) UnmarshalJSON(data []byte) error {
	var list string
	if err := json.Unmarshal(data, &list); err != nil {
		return err
	}
	if *g == nil {
		*g = Gates{}
	}
	return g.Set(list)
}

// Enabled reports whether a gate is on, explicitly or by default.
func (g Gates) Enabled(name string) bool {
	if on, ok := g[name]; ok {
		return on
	}
	known, _ := gateNamed(name)
	return known.on
}
