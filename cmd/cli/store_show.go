package cli

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/internal/status/top"
	"github.com/keelson-io/keelson/server/condition"
	"github.com/keelson-io/keelson/server/health"
	"github.com/keelson-io/keelson/server/quota"
	"github.com/keelson-io/keelson/server/remedy"
)

// StoreList is "keelson store list".
var StoreList = &command.Command{
	Name:    "store list",
	Summary: "Show all stores.",
	Examples: [2]string{
		"keelson store list --data-dir /var/lib/keelson",
		"keelson store list --admin-socket /run/keelson/admin.sock -w json",
	},
	Usage:     []string{"[flags]"},
	Details:   `A host knows the size and the connections only of the stores that it has loaded.`,
	NewRunner: func() command.Runner { return new(storeListCommand) },
}

type storeListCommand struct{ resolve.Host }

func (c *storeListCommand) Define(f *command.Flags) {
	f.Output("one object, with sizes in bytes", command.FormatTable)
	c.Host.Define(f)
}

func (c *storeListCommand) Run(ctx context.Context, p *command.Program, _ []string) error {
	return c.Call(ctx, func(ctx context.Context, host adminpb.StoresClient) error {
		resp, err := host.List(ctx, new(adminpb.StoreListRequest))
		if err != nil {
			return err
		}
		unlisted := health.OfHost(&adminpb.StoreListResponse{Host: resp.Host}, c.ConnectionFlags())
		unlisted = slices.DeleteFunc(unlisted, func(c condition.Condition) bool { return c.Severity() == condition.Advice })
		if !p.WantsJSON() {
			for _, held := range unlisted {
				fmt.Fprintln(p.Stderr, top.Headline(held))
			}
			return writeStores(p.Stdout, resp.Stores)
		}
		stores := []*storeJSON{}
		for _, s := range resp.Stores {
			stores = append(stores, storeAsJSON(s))
		}
		result := map[string]any{"stores": stores}
		if len(unlisted) > 0 {
			result["conditions"] = unlisted
		}
		return display.WriteJSON(p.Stdout, result)
	})
}

func writeStores(out io.Writer, stores []*adminpb.StoreInfo) error {
	if len(stores) == 0 {
		_, err := fmt.Fprintln(out, "no stores")
		return err
	}
	// The last column appears only when it is needed, so the usual output stays as scripts know it.
	last := func(string) string { return "" }
	if slices.ContainsFunc(stores, func(s *adminpb.StoreInfo) bool { return len(s.Conditions) > 0 }) {
		last = func(cell string) string { return "\t" + cmp.Or(cell, "-") }
	}
	w := display.NewTable(out, "NAME", "STATE", "HERE", "SIZE", "QUOTA", "CONNECTIONS", "AUTHORITY", "CLIENT NAMES"+last("CONDITIONS"))
	for _, s := range stores {
		here, size, connections, limit, authority := "-", "-", "-", "host's", "host's"
		if u := s.Use; u.GetLoaded() {
			here, size, connections = cmp.Or(human.PrintableName(strings.Join(u.Alarms, ",")), "loaded"), display.Bytes(u.Bytes), fmt.Sprint(u.Connections)
		} else if u != nil {
			here = "failed"
		}
		if s.Quota > 0 {
			limit = quota.Size(s.Quota)
		}
		if s.OwnAuthority {
			authority = "own"
		}
		if s.State == stateDamaged {
			fmt.Fprintf(w, "%s\t%s\t-\t-\t-\t-\t-\t-%s\n", human.PrintableName(s.Name), s.State, last(conditionNames(s)))
			continue
		}
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\t%s\t%s\t%s%s\n", human.PrintableName(s.Name), storeState(s), here, size, limit, connections, authority,
			cmp.Or(nameList(s.ClientNames), "(any)"), last(conditionNames(s)))
	}
	return w.Flush()
}

// StoreShow is "keelson store show".
var StoreShow = &command.Command{
	Name:    "store show",
	Summary: "Show a store's settings, the location of its data and backup, and its usage on this host.",
	Examples: [2]string{
		"keelson store show red",
		"keelson store show red -w json",
	},
	Usage:     []string{"NAME [flags]"},
	Details:   `The key of the store's server certificate is never shown.`,
	Needs:     "the store's NAME",
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(storeShowCommand) },
}

type storeShowCommand struct{ resolve.Host }

func (c *storeShowCommand) Define(f *command.Flags) {
	f.Output("one object, with sizes in bytes")
	c.Host.Define(f)
}

func (c *storeShowCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	return c.Call(ctx, func(ctx context.Context, host adminpb.StoresClient) error {
		s, err := host.Show(ctx, &adminpb.StoreRequest{Name: args[0]})
		if err != nil {
			return err
		}
		return p.Result(storeAsJSON(s), storeLines(s)+conditionLines(s, c.ConnectionFlags()))
	})
}

const labelWidth = 14

// storeLine returns one line of a store's description, or "" if there is no value.
func storeLine(label, value string) string {
	if value == "" {
		return ""
	}
	return fmt.Sprintf("%-*s%s\n", labelWidth, label+":", value)
}

func storeLines(s *adminpb.StoreInfo) string {
	state := storeState(s)
	if state == stateDamaged {
		return storeLine("name", human.PrintableName(s.Name)) + storeLine("state", state+": "+human.PrintableName(s.Use.GetLastError()))
	}
	if s.KeptUntil > 0 {
		state += ", kept until " + storeTime(s.KeptUntil)
	}
	if s.Replacing {
		state += ". If that was interrupted, run it again or resume the store"
	}
	text := storeLine("name", human.PrintableName(s.Name)) + storeLine("state", state) + storeLine("created", storeTime(s.Created)) +
		storeLine("id", human.PrintableName(s.Id)) + settingsLines(s) + "\n" + storeLine("data", remedy.Words(s.DataFlags).String()) + storeLine("backup", remedy.Words(s.BackupFlags).String())
	for _, r := range s.Retired {
		label := "former data"
		if r.Incomplete {
			label = "unfinished"
		}
		text += storeLine(label, human.PrintableName(r.Location)+", kept until "+storeTime(r.KeptUntil))
	}
	u, here := s.Use, "not loaded"
	if u.GetLoaded() {
		here = fmt.Sprintf("%s, revision %d, %s, %s", human.Count(u.Connections, "connection"), u.Revision, human.Count(u.Keys, "key"), display.Bytes(u.Bytes))
		if u.Quota > 0 {
			here += " of " + display.Bytes(u.Quota)
		}
	} else if u != nil {
		here = "failed"
	}
	return text + storeLine("on this host", here) + storeLine("alarms", nameList(u.GetAlarms())) + storeLine("last error", human.PrintableName(u.GetLastError()))
}

// settingsLines describes what an administrator has chosen. The last line has no end.
func settingsLines(s *adminpb.StoreInfo) (text string) {
	certificate := func(c *adminpb.StoreCertificate) string {
		return fmt.Sprintf("%s, valid until %s, SHA-256 %.16s…", human.PrintableName(c.Subject), storeTime(c.Expires), human.PrintableName(c.Sha256))
	}
	text = storeLine("client names", cmp.Or(nameList(s.GetClientNames()), "(any)"))
	if !s.GetOwnAuthority() {
		text += storeLine("authority", "the host's --trusted-ca-file")
	}
	for _, c := range s.GetAuthorities() {
		text += storeLine("authority", certificate(c))
	}
	if c := s.GetServerCertificate(); c != nil {
		text += storeLine("server names", nameList(s.ServerNames)) + storeLine("server cert", certificate(c))
	}
	limit := "the host's"
	if s.GetQuota() > 0 {
		limit = quota.Size(s.Quota)
	}
	return text + strings.TrimSuffix(storeLine("quota", limit), "\n")
}

// nameList joins names. It quotes a name that could be taken for two names, or for "(any)".
func nameList(names []string) string {
	var shown []string
	for _, name := range names {
		if strings.ContainsAny(name, `, ("`) {
			name = fmt.Sprintf("%q", name)
		}
		shown = append(shown, human.PrintableName(name))
	}
	return strings.Join(shown, ", ")
}

func storeState(s *adminpb.StoreInfo) string {
	if s.GetReplacing() {
		return "suspended for new data"
	}
	return human.PrintableName(s.GetState())
}

func storeTime(seconds int64) string { return time.Unix(seconds, 0).UTC().Format(time.RFC3339) }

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
	Conditions        []condition.Condition   `json:"conditions,omitempty"`
	Advice            []condition.Condition   `json:"advice,omitempty"`
}

// conditionsAsJSON leaves out the store's name, and the flags that lead to the host.
func conditionsAsJSON(all []*adminpb.StoreCondition) (list []condition.Condition) {
	for _, m := range all {
		c := health.FromStoreMessage(m)
		c.Store = ""
		list = append(list, c)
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
