package keycmd

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"math"
	"strings"

	"github.com/keelson-io/keelson/internal/base/printable"
	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/cli/command"
	"github.com/keelson-io/keelson/internal/cli/display"
	"github.com/keelson-io/keelson/internal/node/quota"
	"github.com/keelson-io/keelson/internal/protocol/quotapb"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// QuotaList is "keelson quota list".
var QuotaList = &command.Command{
	Name:    "quota list",
	Summary: "Show the quotas and their usage, optionally only those whose prefix begins with PREFIX.",
	Examples: [2]string{
		"keelson quota list",
		"keelson quota list /registry/configmaps/ --children 20",
	},
	Usage: []string{"[PREFIX] [flags]"},
	Details: `A quota that was set with --each is shown with its fullest children. A user sees a prefix or a child only with
permission to read all of its keys.`,
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(quotaListCommand) },
}

const usualChildren, maxChildren = 5, 10_000

type quotaListCommand struct {
	quotaClient
	children int
}

func (c *quotaListCommand) Define(f *command.Flags) {
	c.children = usualChildren
	f.Own("--children N", fmt.Sprintf("how many children to show for each quota, up to %d; %d if not given", maxChildren, usualChildren), &c.children)
	f.Output("sizes in bytes. A limit of 0 means no limit", command.FormatTable)
	c.quotaClient.Define(f)
}

func (c *quotaListCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	if c.children < 1 || c.children > maxChildren {
		return command.UsageError("--children must be from 1 to %d", maxChildren)
	}
	return c.call(ctx, func(ctx context.Context, server quotapb.QuotaClient) error {
		r := &quotapb.QuotaListRequest{Prefix: []byte(strings.Join(args, "")), Children: int32(c.children), KnowsExact: true}
		list, err := server.List(ctx, r)
		switch {
		case err != nil:
			return err
		case p.WantsJSON():
			return display.WriteJSON(p.Stdout, quotasAsJSON(list))
		case len(list.Quotas) == 0 && len(r.Prefix) > 0:
			_, err := fmt.Fprintf(p.Stdout, "no quotas begin with %q. A quota of a shorter prefix may cover it: see keelson quota list\n", r.Prefix)
			return err
		}
		return writeQuotas(p.Stdout, list.Quotas)
	})
}

func shareOf(l *quotapb.QuotaLimits, u *quotapb.QuotaUse) float64 {
	return quota.Share(&mvcc.Quota{Bytes: l.Bytes, Keys: l.Keys}, u.Bytes, u.Keys)
}

func writeQuotas(out io.Writer, quotas []*quotapb.QuotaStatus) error {
	if len(quotas) == 0 {
		_, err := fmt.Fprintln(out, "no quotas")
		return err
	}
	limit := func(n int64, text string) string {
		if n == 0 {
			return "-"
		}
		return text
	}
	w := display.NewTable(out, "PREFIX", "FULL", "BYTES", "LIMIT", "KEYS", "LIMIT", "WRITE RATE")
	for _, q := range quotas {
		l := q.Limits
		row := func(name string, u *quotapb.QuotaUse) {
			var full, bytes, keys string
			if u != nil {
				full = limit(max(l.Bytes, l.Keys), fmt.Sprintf("%.0f %%", math.Floor(100*shareOf(l, u))))
				bytes, keys = display.Bytes(u.Bytes), fmt.Sprint(u.Keys)
			}
			fmt.Fprintf(w, "%s\t%s\t%s\t%s\t%s\t%s\t%s\n", name, full, bytes, limit(l.Bytes, quota.Size(l.Bytes)),
				keys, limit(l.Keys, fmt.Sprint(l.Keys)), limit(l.WriteRate, quota.Size(l.WriteRate)+"/s"))
		}
		indent, suffix := "", ""
		if l.Exact {
			suffix = " --exact"
		}
		if l.Each {
			count := units.Agree(q.Children, "child", "children")
			if int64(len(q.Use)) < q.Children {
				count = fmt.Sprintf("%d of %s", len(q.Use), count)
			}
			row(fmt.Sprintf("%s --each (%s)", cmp.Or(printable.Name(string(l.Prefix)), `""`), count), nil)
			indent = "  "
		}
		for _, u := range q.Use {
			row(indent+cmp.Or(printable.Name(string(u.Prefix)), `""`)+suffix, u)
		}
	}
	return w.Flush()
}

func quotasAsJSON(list *quotapb.QuotaListResponse) any {
	type use struct {
		Prefix string `json:"prefix"`
		Base64 []byte `json:"prefix_base64,omitempty"`
		Bytes  int64  `json:"bytes"`
		Keys   int64  `json:"keys"`
	}
	type one struct {
		*display.LimitsJSON
		Children *int64 `json:"children,omitempty"`
		Use      []use  `json:"use"`
	}
	all := []one{}
	for _, q := range list.Quotas {
		l := q.Limits
		o := one{LimitsJSON: display.LimitsAsJSON(l), Use: []use{}}
		if l.Each {
			o.Children = &q.Children
		}
		for _, u := range q.Use {
			o.Use = append(o.Use, use{string(u.Prefix), printable.BinaryKey(u.Prefix), u.Bytes, u.Keys})
		}
		all = append(all, o)
	}
	return map[string]any{"revision": list.Revision, "quotas": all}
}
