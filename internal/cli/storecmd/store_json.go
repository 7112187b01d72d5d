package storecmd

import (
	"encoding/json"

	"github.com/keelson-io/keelson/internal/protocol/adminpb"
)

// storeJSON is a store in the output of --json. "keelson store list" leaves out the certificates, the flags and the retired locations.
type storeJSON struct {
	Name              string                  `json:"name"`
	ID                string                  `json:"id"`
	Location          string                  `json:"location"`
	State             string                  `json:"state"`
	Replacing         bool                    `json:"replacing"`
	Created           string                  `json:"created"`
	KeptUntil         string                  `json:"kept_until,omitempty"`
	Quota             int64                   `json:"quota"`
	ClientNames       []string                `json:"client_names"`
	OwnAuthority      bool                    `json:"own_authority"`
	Authorities       []*storeCertificateJSON `json:"authorities,omitempty"`
	ServerNames       []string                `json:"server_names"`
	ServerCertificate *storeCertificateJSON   `json:"server_certificate,omitempty"`
	Retired           []storeRetiredJSON      `json:"retired,omitempty"`
	DataFlags         []string                `json:"data_flags,omitempty"`
	BackupFlags       []string                `json:"backup_flags,omitempty"`
	Loaded            bool                    `json:"loaded"`
	Use               *storeUseJSON           `json:"use,omitempty"`
	LastError         string                  `json:"last_error,omitempty"`
	Conditions        []storeConditionJSON    `json:"conditions,omitempty"`
	Advice            []storeConditionJSON    `json:"advice,omitempty"`
}

type storeConditionJSON struct {
	Name     string `json:"name"`
	Text     string `json:"text"`
	Remedy   string `json:"remedy"`
	Severity string `json:"severity,omitempty"`
	Since    string `json:"since,omitempty"`
	// Plan lacks the flags that lead to the host, as Remedy does.
	Plan json.RawMessage `json:"plan,omitempty"`
}

func conditionsAsJSON(all []*adminpb.StoreCondition) (list []storeConditionJSON) {
	for _, c := range all {
		j := storeConditionJSON{Name: c.Name, Text: c.Text, Remedy: c.Remedy, Severity: c.Severity}
		if json.Valid(c.Plan) {
			j.Plan = c.Plan
		}
		if c.Since > 0 {
			j.Since = storeTime(c.Since)
		}
		list = append(list, j)
	}
	return list
}

type storeCertificateJSON struct {
	Subject string `json:"subject"`
	Expires string `json:"expires"`
	SHA256  string `json:"sha256"`
}

type storeRetiredJSON struct {
	Location   string `json:"location"`
	KeptUntil  string `json:"kept_until"`
	Incomplete bool   `json:"incomplete"`
}

type storeUseJSON struct {
	Connections int64    `json:"connections"`
	Revision    int64    `json:"revision"`
	Keys        int64    `json:"keys"`
	Bytes       int64    `json:"bytes"`
	Quota       int64    `json:"quota"`
	Alarms      []string `json:"alarms"`
	Requests    int64    `json:"requests"`
	Writes      int64    `json:"writes"`
}

// storeAsJSON returns nil for nil.
func storeAsJSON(s *adminpb.StoreInfo) *storeJSON {
	if s == nil {
		return nil
	}
	list := func(names []string) []string { return append([]string{}, names...) } // [] instead of null
	certificate := func(c *adminpb.StoreCertificate) *storeCertificateJSON {
		return &storeCertificateJSON{c.Subject, storeTime(c.Expires), c.Sha256}
	}
	j := &storeJSON{
		Name: s.Name, ID: s.Id, Location: s.Location, State: s.State, Replacing: s.Replacing, Created: storeTime(s.Created), Quota: s.Quota,
		ClientNames: list(s.ClientNames), OwnAuthority: s.OwnAuthority, ServerNames: list(s.ServerNames),
		DataFlags: s.DataFlags, BackupFlags: s.BackupFlags, Loaded: s.Use.GetLoaded(), LastError: s.Use.GetLastError(),
	}
	if s.KeptUntil > 0 {
		j.KeptUntil = storeTime(s.KeptUntil)
	}
	for _, c := range s.Authorities {
		j.Authorities = append(j.Authorities, certificate(c))
	}
	if s.ServerCertificate != nil {
		j.ServerCertificate = certificate(s.ServerCertificate)
	}
	j.Conditions = conditionsAsJSON(s.Conditions)
	j.Advice = conditionsAsJSON(s.Advice)
	for _, r := range s.Retired {
		j.Retired = append(j.Retired, storeRetiredJSON{r.Location, storeTime(r.KeptUntil), r.Incomplete})
	}
	if u := s.Use; j.Loaded {
		j.Use = &storeUseJSON{u.Connections, u.Revision, u.Keys, u.Bytes, u.Quota, list(u.Alarms), u.Requests, u.Writes}
	}
	return j
}
