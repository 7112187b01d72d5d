package cli

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"io"
	"math"
	"regexp"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/protocol/quotapb"
	"github.com/keelson-io/keelson/server/quota"
	"github.com/keelson-io/keelson/sqllog/mvcc"
)

// Quota is "keelson quota".
var Quota = &command.Command{
	Name:    "quota",
	Brief:   "set limits for a prefix",
	Summary: "Limit the size and the write rate of a prefix.",
	Examples: [2]string{
		"keelson quota set /registry/events/ --bytes 400MB",
		"keelson quota list",
	},
	Details: `Quotas are saved with the data, and apply on all servers of the cluster.`,
}

// QuotaSet is "keelson quota set".
var QuotaSet = &command.Command{
	Name:    "quota set",
	Summary: "Limit the keys that begin with PREFIX.",
	Examples: [2]string{
		"keelson quota set /registry/events/ --bytes 400MB",
		"keelson quota set /registry/configmaps/ --each --keys 5000",
	},
	Usage: []string{"PREFIX [--each | --exact] [--bytes SIZE] [--keys N] [--write-rate SIZE/s]"},
	Details: `The prefix '' covers all keys. A write that would exceed --bytes or --keys fails. Deletes are always allowed, and so
are writes that do not make a key larger. Puts that exceed the write rate are delayed for up to 2s, and then fail.

If the prefix already has a quota, the command replaces all of its limits. With authentication on, only root may run it.`,
	Needs:     "the PREFIX",
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(quotaSetCommand) },
}

type quotaSetCommand struct {
	quotaClient
	limits quotapb.QuotaLimits
}

func (c *quotaSetCommand) Define(f *command.Flags) {
	l := &c.limits
	f.Own("--bytes SIZE", "the maximum size of the current keys and values, such as 400MB or 2GiB", limitFlag(&l.Bytes, resolve.ParseLimitSize))
	f.Own("--keys N", "the maximum number of current keys, such as 5000 or 50k", limitFlag(&l.Keys, parseKeyCount))
	f.Own("--write-rate SIZE/s", "the maximum write throughput of puts on each server, such as 1MB/s or 10MB/min", limitFlag(&l.WriteRate, parseRate))
	f.Own("--each", "apply the limits to each child PREFIX/NAME/ separately, including children that are created later", &l.Each)
	f.Own("--exact", "limit only the key that equals PREFIX, not other keys that begin with it", &c.exact)
	f.Output(`the new limits as "quota", and the "previous" ones`)
	c.Destructive = true
	c.quotaClient.Define(f)
}

func (c *quotaSetCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	l, prefix := &c.limits, []byte(args[0])
	l.Prefix = prefix
	l.Exact = c.exact
	switch {
	case l.Exact && l.Each:
		return command.UsageError("give either --each or --exact")
	case l.Bytes == 0 && l.Keys == 0 && l.WriteRate == 0:
		return command.UsageError("give a limit: --bytes, --keys or --write-rate")
	}
	return c.call(ctx, func(ctx context.Context, server quotapb.QuotaClient) error {
		set := server.Set
		if c.exact {
			set = server.SetExact
		}
		resp, err := set(ctx, &quotapb.QuotaSetRequest{Limits: l})
		if err != nil {
			return err
		}
		text := fmt.Sprintf("set the quota of %s: %s\n", display.QuotaName(l), display.LimitFlags(l))
		if resp.Previous != nil {
			text += fmt.Sprintf("it replaces %s\n", display.LimitFlags(resp.Previous))
		}
		// The quota is set, so a failure to read its use is no failure of the command.
		list, _ := server.List(ctx, &quotapb.QuotaListRequest{Prefix: prefix, Children: 1, KnowsExact: true})
		for _, q := range list.GetQuotas() {
			if string(q.Limits.Prefix) == string(prefix) && q.Limits.Each == l.Each && q.Limits.Exact == l.Exact {
				text += useAfterSet(q)
			}
		}
		return p.Result(map[string]any{"quota": display.LimitsAsJSON(l), "previous": display.LimitsAsJSON(resp.Previous)}, text)
	})
}

// useAfterSet describes the use of a new quota. It makes a mistyped prefix visible.
func useAfterSet(q *quotapb.QuotaStatus) string {
	if len(q.Use) == 0 || q.Use[0].Keys == 0 {
		switch prefix := string(q.Limits.Prefix); {
		case q.Limits.Exact:
			return "this key does not exist yet\n"
		case strings.Contains(prefix, "*"):
			return "no key begins with this prefix yet. A prefix is plain text: * is not a wildcard\n"
		case strings.HasPrefix(prefix, "registry/"):
			return "no key begins with this prefix yet. The keys of Kubernetes begin with a slash\n"
		}
		return "no key begins with this prefix yet\n"
	}
	u, who := q.Use[0], "it"
	if q.Limits.Each {
		who = fmt.Sprintf("it has %s. The fullest, %s,", human.Agree(q.Children, "child", "children"), human.PrintableName(string(u.Prefix)))
	}
	text := fmt.Sprintf("%s holds %s in %s", who, display.Bytes(u.Bytes), human.Count(u.Keys, "key"))
	if shareOf(q.Limits, u) >= 1 {
		text += ". That is full: writes that add to it fail from now on"
	}
	return text + "\n"
}

// QuotaRemove is "keelson quota remove".
var QuotaRemove = &command.Command{
	Name:    "quota remove",
	Summary: "Remove a quota.",
	Examples: [2]string{
		"keelson quota remove /registry/events/",
		"keelson quota remove /registry/configmaps/ --each --dry-run",
	},
	Usage:     []string{"PREFIX [--each | --exact] [flags]"},
	Details:   `The keys are not deleted. With authentication on, only root may run this command.`,
	Needs:     "the PREFIX",
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(quotaRemoveCommand) },
}

type quotaRemoveCommand struct {
	quotaClient
	each, dryRun bool
}

func (c *quotaRemoveCommand) Define(f *command.Flags) {
	f.Own("--each", "remove the quota that was set with --each", &c.each)
	f.Own("--exact", "remove the quota that was set with --exact", &c.exact)
	f.DryRun("show the quota", &c.dryRun)
	f.Output(`the removed limits as "previous"`)
	c.Destructive = true
	c.quotaClient.Define(f)
}

func (c *quotaRemoveCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	r := &quotapb.QuotaRemoveRequest{Prefix: []byte(args[0]), Each: c.each}
	return c.call(ctx, func(ctx context.Context, server quotapb.QuotaClient) error {
		if c.dryRun {
			return c.preview(ctx, p, server, r.Prefix)
		}
		remove := server.Remove
		if c.exact {
			remove = server.RemoveExact
		}
		resp, err := remove(ctx, r)
		if err != nil {
			return err
		}
		text := fmt.Sprintf("removed the quota of %s: %s", display.QuotaName(resp.Previous), display.LimitFlags(resp.Previous))
		return p.Result(map[string]any{"changed": true, "previous": display.LimitsAsJSON(resp.Previous)}, text)
	})
}

func (c *quotaRemoveCommand) preview(ctx context.Context, p *command.Program, server quotapb.QuotaClient, prefix []byte) error {
	list, err := server.List(ctx, &quotapb.QuotaListRequest{Prefix: prefix, Children: 1, KnowsExact: true})
	if err != nil {
		return err
	}
	for _, q := range list.Quotas {
		if l := q.Limits; string(l.Prefix) == string(prefix) && l.Each == c.each && l.Exact == c.exact {
			return p.Result(map[string]any{"changed": false, "previous": display.LimitsAsJSON(l)},
				fmt.Sprintf("This would remove the quota of %s: %s. Nothing was changed.", display.QuotaName(l), display.LimitFlags(l)))
		}
	}
	return fmt.Errorf("there is no quota for %s: see keelson quota list. A quota that was set with --each is removed with --each, and likewise for --exact",
		display.QuotaName(&quotapb.QuotaLimits{Prefix: prefix, Each: c.each, Exact: c.exact}))
}

// quotaClient is what the commands for quotas have in common.
type quotaClient struct {
	resolve.Client
	exact bool
}

func (c *quotaClient) Define(f *command.Flags) {
	c.CommandTimeout = 30 * time.Second
	c.Client.Define(f)
}

func (c *quotaClient) call(ctx context.Context, fn func(context.Context, quotapb.QuotaClient) error) error {
	conn, _, err := c.Connect(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	switch err := fn(ctx, quotapb.NewQuotaClient(conn)); {
	case err == nil:
		return nil
	case status.Code(err) == codes.Unimplemented:
		return errors.New("this server is etcd or a release of Keelson before 0.6, and has no such quotas")
	case status.Code(err) == codes.PermissionDenied:
		return errors.New("permission denied: only a user with the role root may change quotas")
	default:
		return errors.New(strings.TrimPrefix(status.Convert(err).Message(), "keelson: "))
	}
}

// limitFlag returns the value of a flag for a limit. It refuses 0, which could mean "nothing" as well as "no limit".
func limitFlag(to *int64, parse func(string) (int64, error)) func(string) error {
	return func(text string) (err error) {
		if *to, err = parse(strings.TrimSpace(text)); err == nil && *to <= 0 {
			return errors.New("a limit must be at least 1; leave the flag out for no limit")
		}
		return err
	}
}

var keyCount = regexp.MustCompile(`^(\d{1,12})([kKM]?)$`)

func parseKeyCount(text string) (int64, error) {
	m := keyCount.FindStringSubmatch(text)
	if m == nil {
		return 0, errors.New("it must be a number such as 5000, 50k or 1M")
	}
	n, err := strconv.ParseInt(m[1], 10, 64)
	return n * map[string]int64{"": 1, "k": 1e3, "K": 1e3, "M": 1e6}[m[2]], err
}

// parseRate returns bytes a second. A size without a period counts for a second.
func parseRate(text string) (int64, error) {
	size, period, _ := strings.Cut(text, "/")
	seconds := map[string]int64{"": 1, "s": 1, "sec": 1, "second": 1, "m": 60, "min": 60, "minute": 60, "h": 3600, "hour": 3600}[strings.ToLower(strings.TrimSpace(period))]
	n, err := resolve.ParseLimitSize(strings.TrimSpace(size))
	switch {
	case err != nil || seconds == 0:
		return 0, errors.New("it must be a rate such as 1MB/s, 512KiB/s or 10MB/min")
	case n > 0 && n < seconds:
		return 0, errors.New("it must be at least 1B/s")
	}
	return n / seconds, nil
}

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
			count := human.Agree(q.Children, "child", "children")
			if int64(len(q.Use)) < q.Children {
				count = fmt.Sprintf("%d of %s", len(q.Use), count)
			}
			row(fmt.Sprintf("%s --each (%s)", cmp.Or(human.PrintableName(string(l.Prefix)), `""`), count), nil)
			indent = "  "
		}
		for _, u := range q.Use {
			row(indent+cmp.Or(human.PrintableName(string(u.Prefix)), `""`)+suffix, u)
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
			o.Use = append(o.Use, use{string(u.Prefix), human.BinaryKey(u.Prefix), u.Bytes, u.Keys})
		}
		all = append(all, o)
	}
	return map[string]any{"revision": list.Revision, "quotas": all}
}
