package main

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"math"
	"strings"
	"text/tabwriter"

	"github.com/dustin/go-humanize"
	"google.golang.org/grpc"

	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/quota"
	"github.com/keelson-io/keelson/internal/quota/quotapb"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

const quotaListUsage = `Usage:

  keelson quota list [PREFIX] [flags]

Show the quotas with their use, or only those whose prefix begins with PREFIX. A quota for each child is shown with its
fullest children. A user sees only the prefixes and children that the user may read completely.

`

func (p *program) quotaList(ctx context.Context, args []string) error {
	var c quotaClient
	children, asJSON := 5, false
	f := p.flags(quotaListUsage)
	f.own("--children N", "how many children to show for each quota, up to 10000; 5 if not given", &children)
	f.own("--json", "print JSON. Sizes are in bytes, and a limit of 0 means no limit", &asJSON)
	c.defineAll(f)
	rest, err := f.parse(args)
	switch {
	case err != nil:
		return err
	case len(rest) > 1:
		return usageError("unexpected argument %q", rest[1])
	case children < 1 || children > 10_000:
		return usageError("--children must be from 1 to 10000")
	}
	return c.call(ctx, func(ctx context.Context, server quotapb.QuotaClient) error {
		r := &quotapb.QuotaListRequest{Prefix: []byte(strings.Join(rest, "")), Children: int32(children), KnowsExact: true}
		list, err := server.List(ctx, r, grpc.MaxCallRecvMsgSize(math.MaxInt32))
		switch {
		case err != nil:
			return err
		case asJSON:
			return writeJSON(p.stdout, quotasAsJSON(list))
		case len(list.Quotas) == 0 && len(r.Prefix) > 0:
			_, err := fmt.Fprintf(p.stdout, "no quotas begin with %q. A quota of a shorter prefix may cover it: see keelson quota list\n", r.Prefix)
			return err
		}
		return writeQuotas(p.stdout, list.Quotas)
	})
}

func roundSize(n int64) string { return humanize.Bytes(uint64(n)) }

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
	w := tabwriter.NewWriter(out, 0, 0, 2, ' ', 0)
	fmt.Fprintln(w, "PREFIX\tFULL\tBYTES\tLIMIT\tKEYS\tLIMIT\tWRITE RATE")
	for _, q := range quotas {
		l := q.Limits
		row := func(name string, u *quotapb.QuotaUse) {
			var full, bytes, keys string
			if u != nil {
				full = limit(max(l.Bytes, l.Keys), fmt.Sprintf("%.0f %%", math.Floor(100*shareOf(l, u))))
				bytes, keys = roundSize(u.Bytes), fmt.Sprint(u.Keys)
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
			row(fmt.Sprintf("%s --each (%s)", cmp.Or(printable(string(l.Prefix)), `""`), count), nil)
			indent = "  "
		}
		for _, u := range q.Use {
			row(indent+cmp.Or(printable(string(u.Prefix)), `""`)+suffix, u)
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
		use              // the limits
		WriteRate int64  `json:"write_rate"`
		Each      bool   `json:"each"`
		Exact     bool   `json:"exact,omitempty"`
		Children  *int64 `json:"children,omitempty"`
		Use       []use  `json:"use"`
	}
	all := []one{}
	for _, q := range list.Quotas {
		l := q.Limits
		o := one{use: use{string(l.Prefix), binaryKey(l.Prefix), l.Bytes, l.Keys}, WriteRate: l.WriteRate, Each: l.Each, Exact: l.Exact, Use: []use{}}
		if l.Each {
			o.Children = &q.Children
		}
		for _, u := range q.Use {
			o.Use = append(o.Use, use{string(u.Prefix), binaryKey(u.Prefix), u.Bytes, u.Keys})
		}
		all = append(all, o)
	}
	return map[string]any{"revision": list.Revision, "quotas": all}
}
