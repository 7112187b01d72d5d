package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"slices"
	"strings"
	"text/tabwriter"
	"time"

	"github.com/keelson-io/keelson/internal/admin/adminpb"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/quota"
	"github.com/keelson-io/keelson/internal/top"
)

const storeListUsage = `Usage:

  keelson store list [flags]

Show all stores. A host knows the size and the connections only of the stores that it has loaded.

`

func (p *program) storeList(ctx context.Context, args []string) error {
	var c storeClient
	var asJSON bool
	f := p.flags(storeListUsage)
	f.json("print one JSON object, with sizes in bytes", &asJSON)
	c.defineAll(f)
	if err := f.parseAlone(args); err != nil {
		return err
	}
	if err := c.choose(f); err != nil {
		return err
	}
	return c.call(ctx, func(ctx context.Context, host adminpb.StoresClient) error {
		resp, err := host.List(ctx, new(adminpb.StoreListRequest))
		if err != nil {
			return err
		}
		if !asJSON {
			return writeStores(p.stdout, resp.Stores)
		}
		stores := []*storeJSON{}
		for _, s := range resp.Stores {
			stores = append(stores, storeAsJSON(s))
		}
		return writeJSON(p.stdout, map[string]any{"stores": stores})
	})
}

// storeDamaged is the state of a store whose settings are unknown.
const storeDamaged = "damaged"

func writeStores(out io.Writer, stores []*adminpb.StoreInfo) error {
	if len(stores) == 0 {
		_, err := fmt.Fprintln(out, "no stores")
		return err
	}
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	// The last column appears only when it is needed, so the usual output stays as scripts know it.
	last := func(string) string { return "" }
	if slices.ContainsFunc(stores, func(s *adminpb.StoreInfo) bool { return len(s.Conditions) > 0 }) {
		last = func(cell string) string { return "\t" + cmp.Or(cell, "-") }
	}
	fmt.Fprintln(w, "NAME\tSTATE\tHERE\tSIZE\tQUOTA\tCONNECTIONS\tAUTHORITY\tCLIENT NAMES"+last("CONDITIONS"))
	for _, s := range stores {
		here, size, connections, limit, authority := "-", "-", "-", "host's", "host's"
		if u := s.Use; u.GetLoaded() {
			here, size, connections = cmp.Or(printable(strings.Join(u.Alarms, ",")), "loaded"), roundSize(u.Bytes), fmt.Sprint(u.Connections)
		} else if u != nil {
			here = "failed"
		}
		if s.Quota > 0 {
			limit = quota.Size(s.Quota)
		}
		if s.OwnAuthority {
			authority = "own"
		}
		if s.State == storeDamaged {
			fmt.Fprintf(w, "%s\t%s\t-\t-\t-\t-\t-\t-%s\n", printable(s.Name), s.State, last(""))
			continue
		}
		fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\t%s\t%s\t%s%s\n", printable(s.Name), storeState(s), here, size, limit, connections, authority,
			cmp.Or(nameList(s.ClientNames), "(any)"), last(conditionNames(s)))
	}
	return w.Flush()
}

const storeShowUsage = `Usage:

  keelson store show NAME [flags]

Show a store's settings, where its data and its backup are, and its use on the host that answers. The server's key is never shown.

`

func (p *program) storeShow(ctx context.Context, args []string) error {
	var c storeClient
	var asJSON bool
	f := p.flags(storeShowUsage)
	f.json("print one JSON object, with sizes in bytes", &asJSON)
	name, err := c.parse(f, args)
	if err != nil {
		return err
	}
	return c.call(ctx, func(ctx context.Context, host adminpb.StoresClient) error {
		s, err := host.Show(ctx, &adminpb.StoreRequest{Name: name})
		switch {
		case err != nil:
			return err
		case asJSON:
			return writeJSON(p.stdout, storeAsJSON(s))
		}
		_, err = fmt.Fprint(p.stdout, storeLines(s))
		return err
	})
}

// storeLine returns one line of a store's description, or "" if there is no value.
func storeLine(label, value string) string {
	if value == "" {
		return ""
	}
	return fmt.Sprintf("%-14s%s\n", label+":", value)
}

func storeLines(s *adminpb.StoreInfo) string {
	state := storeState(s)
	if state == storeDamaged {
		return storeLine("name", printable(s.Name)) + storeLine("state", state+": "+printable(s.Use.GetLastError()))
	}
	if s.KeptUntil > 0 {
		state += ", kept until " + storeTime(s.KeptUntil)
	}
	if s.Replacing {
		state += ". If that was interrupted, run it again or resume the store"
	}
	text := storeLine("name", printable(s.Name)) + storeLine("state", state) + storeLine("created", storeTime(s.Created)) +
		storeLine("id", printable(s.Id)) + settingsLines(s) + "\n" + storeLine("data", top.ShellLine(s.DataFlags)) + storeLine("backup", top.ShellLine(s.BackupFlags))
	for _, r := range s.Retired {
		label := "former data"
		if r.Incomplete {
			label = "unfinished"
		}
		text += storeLine(label, printable(r.Location)+", kept until "+storeTime(r.KeptUntil))
	}
	u, here := s.Use, "not loaded"
	if u.GetLoaded() {
		here = fmt.Sprintf("%s, revision %d, %s, %s", units.Count(u.Connections, "connection"), u.Revision, units.Count(u.Keys, "key"), roundSize(u.Bytes))
		if u.Quota > 0 {
			here += " of " + roundSize(u.Quota)
		}
	} else if u != nil {
		here = "failed"
	}
	return text + storeLine("on this host", here) + storeLine("alarms", nameList(u.GetAlarms())) + storeLine("last error", printable(u.GetLastError())) +
		conditionLines(s)
}

// settingsLines describes what an administrator has chosen. The last line has no end.
func settingsLines(s *adminpb.StoreInfo) (text string) {
	certificate := func(c *adminpb.StoreCertificate) string {
		return fmt.Sprintf("%s, valid until %s, SHA-256 %.16s…", printable(c.Subject), storeTime(c.Expires), printable(c.Sha256))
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
		shown = append(shown, printable(name))
	}
	return strings.Join(shown, ", ")
}

func storeState(s *adminpb.StoreInfo) string {
	if s.GetReplacing() {
		return "suspended for new data"
	}
	return printable(s.GetState())
}

func storeTime(seconds int64) string { return time.Unix(seconds, 0).UTC().Format(time.RFC3339) }
