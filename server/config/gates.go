package config

import (
	"encoding/json"
	"fmt"
	"maps"
	"slices"
	"sort"
	"strconv"
	"strings"
)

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
