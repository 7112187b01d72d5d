package config

import (
	"fmt"
	"strconv"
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
