package main

import (
	"context"
	"errors"
	"flag"
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/keelson-io/keelson/internal/base/units"
	"github.com/keelson-io/keelson/internal/quota"
	"github.com/keelson-io/keelson/internal/quota/quotapb"
)

const quotaUsage = `Usage:

  keelson quota set PREFIX       limit the bytes, the keys or the write rate of a prefix
  keelson quota list [PREFIX]    show the quotas, and how full they are
  keelson quota remove PREFIX    remove a quota

Quotas are part of the store, and hold on all its servers. Each of the three commands has a --help of its own.
`

// quota is called when no valid subcommand follows "keelson quota".
func (p *program) quota(_ context.Context, args []string) error {
	switch name := strings.Join(args[:min(1, len(args))], ""); name {
	case "help", "-h", "-help", "--help":
		fmt.Fprint(p.stdout, quotaUsage)
		return nil
	case "":
		fmt.Fprint(p.stdout, quotaUsage)
		return errUsage{flag.ErrHelp}
	default:
		return usageError("unknown command 'keelson quota %s'", name)
	}
}

const quotaSetUsage = `Usage:

  keelson quota set PREFIX [--each | --exact] [--bytes SIZE] [--keys N] [--write-rate SIZE/s] [flags]

Limit the keys that begin with PREFIX. The prefix '' covers all keys. A write that would pass the limit of bytes or keys
fails. Deletes, and writes that do not grow a key, pass. Puts above the write rate wait for up to 2s, and then fail.

The command replaces all limits of an existing quota. With authentication on, only root may run it.

`

func (p *program) quotaSet(ctx context.Context, args []string) error {
	var c quotaClient
	l := new(quotapb.QuotaLimits)
	f := p.flags(quotaSetUsage)
	f.own("--bytes SIZE", "the limit of live keys and values, such as 400MB or 2GiB", limitFlag(&l.Bytes, parseLimitSize))
	f.own("--keys N", "the limit of live keys, such as 5000 or 50k", limitFlag(&l.Keys, parseKeyCount))
	f.own("--write-rate SIZE/s", "the limit of put bytes on each server, such as 1MB/s or 10MB/min", limitFlag(&l.WriteRate, parseRate))
	f.own("--each", "apply the limits to each child PREFIX/NAME/ separately, also to future ones", &l.Each)
	f.own("--exact", "limit only the key PREFIX, and no longer key that begins with it", &c.exact)
	prefix, err := c.parse(f, args)
	if err != nil {
		return err
	}
	if l.Exact = c.exact; l.Exact && l.Each {
		return usageError("give either --each or --exact")
	}
	if l.Prefix = prefix; l.Bytes == 0 && l.Keys == 0 && l.WriteRate == 0 {
		return usageError("give a limit: --bytes, --keys or --write-rate")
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
		text := fmt.Sprintf("set the quota of %s: %s\n", quotaName(l), limitFlags(l))
		if resp.Previous != nil {
			text += fmt.Sprintf("it replaces %s\n", limitFlags(resp.Previous))
		}
		// The quota is set, so a failure to read its use is no failure of the command.
		list, _ := server.List(ctx, &quotapb.QuotaListRequest{Prefix: prefix, Children: 1, KnowsExact: true})
		for _, q := range list.GetQuotas() {
			if string(q.Limits.Prefix) == string(prefix) && q.Limits.Each == l.Each && q.Limits.Exact == l.Exact {
				text += useAfterSet(q)
			}
		}
		_, err = fmt.Fprint(p.stdout, text)
		return err
	})
}

// useAfterSet describes the use of a new quota. It makes a mistyped prefix visible.
func useAfterSet(q *quotapb.QuotaStatus) string {
	if len(q.Use) == 0 || q.Use[0].Keys == 0 {
		switch prefix := string(q.Limits.Prefix); {
		case q.Limits.Exact:
			return "this key does not exist yet\n"
		case strings.Contains(prefix, "*"):
			return "no key begins with this prefix yet. A prefix is plain text: * is no wildcard\n"
		case strings.HasPrefix(prefix, "registry/"):
			return "no key begins with this prefix yet. The keys of Kubernetes begin with a slash\n"
		}
		return "no key begins with this prefix yet\n"
	}
	u, who := q.Use[0], "it"
	if q.Limits.Each {
		who = fmt.Sprintf("it has %s. The fullest, %s,", units.Agree(q.Children, "child", "children"), printable(string(u.Prefix)))
	}
	text := fmt.Sprintf("%s holds %s in %s", who, roundSize(u.Bytes), units.Count(u.Keys, "key"))
	if shareOf(q.Limits, u) >= 1 {
		text += ". That is full: writes that add to it fail from now on"
	}
	return text + "\n"
}

const quotaRemoveUsage = `Usage:

  keelson quota remove PREFIX [--each | --exact] [flags]

Remove a quota. The keys stay. With authentication on, only root may run this command.

`

func (p *program) quotaRemove(ctx context.Context, args []string) (err error) {
	var c quotaClient
	r := new(quotapb.QuotaRemoveRequest)
	f := p.flags(quotaRemoveUsage)
	f.own("--each", "remove the quota that was set with --each", &r.Each)
	f.own("--exact", "remove the quota that was set with --exact", &c.exact)
	if r.Prefix, err = c.parse(f, args); err != nil {
		return err
	}
	return c.call(ctx, func(ctx context.Context, server quotapb.QuotaClient) error {
		remove := server.Remove
		if c.exact {
			remove = server.RemoveExact
		}
		resp, err := remove(ctx, r)
		if err == nil {
			_, err = fmt.Fprintf(p.stdout, "removed the quota of %s: %s\n", quotaName(resp.Previous), limitFlags(resp.Previous))
		}
		return err
	})
}

// quotaClient is what the commands for quotas have in common.
type quotaClient struct {
	clientOptions
	timeout time.Duration
	exact   bool
}

func (c *quotaClient) defineAll(f *flags) {
	c.timeout = 30 * time.Second
	f.client("--command-timeout DURATION", "how long to wait for the answer; 30s if not given", &c.timeout)
	c.define(f)
}

// parse adds the flags of the connection, and returns the prefix.
func (c *quotaClient) parse(f *flags, args []string) (prefix []byte, _ error) {
	c.defineAll(f)
	switch rest, err := f.parse(args); {
	case err != nil:
		return nil, err
	case len(rest) == 0:
		return nil, usageError("the PREFIX is missing; '' stands for all keys")
	case len(rest) > 1:
		return nil, usageError("unexpected argument %q", rest[1])
	default:
		return []byte(rest[0]), nil
	}
}

func (c *quotaClient) call(ctx context.Context, fn func(context.Context, quotapb.QuotaClient) error) error {
	conn, _, err := c.connect(ctx)
	if err != nil {
		return err
	}
	defer conn.Close()
	ctx, cancel := context.WithTimeout(ctx, c.timeout)
	defer cancel()
	switch err := fn(ctx, quotapb.NewQuotaClient(conn)); {
	case err == nil:
		return nil
	case status.Code(err) == codes.Unimplemented && c.exact:
		return errors.New("this server or its leader has no quotas for exact keys: it is etcd, or an older version of Keelson. Upgrade all servers first")
	case status.Code(err) == codes.Unimplemented:
		return errors.New("this server or its leader has no quotas: it is etcd, or an older version of Keelson. Upgrade all servers first")
	case status.Code(err) == codes.PermissionDenied:
		return errors.New("permission denied: only a user with the role root may change quotas")
	default:
		return errors.New(strings.TrimPrefix(status.Convert(err).Message(), "keelson: "))
	}
}

// quotaName names the keys of a quota in a sentence.
func quotaName(l *quotapb.QuotaLimits) string {
	if l.Exact {
		return fmt.Sprintf("the exact key %q", l.Prefix)
	}
	if l.Each {
		return fmt.Sprintf("each child of %q", l.Prefix)
	}
	return fmt.Sprintf("%q", l.Prefix)
}

// limitFlags returns the flags that set these limits.
func limitFlags(l *quotapb.QuotaLimits) string {
	var all []string
	if l.Bytes > 0 {
		all = append(all, "--bytes "+quota.Size(l.Bytes))
	}
	if l.Keys > 0 {
		all = append(all, fmt.Sprint("--keys ", l.Keys))
	}
	if l.WriteRate > 0 {
		all = append(all, "--write-rate "+quota.Size(l.WriteRate)+"/s")
	}
	return strings.Join(all, " ")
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

// parseLimitSize is like units.ParseSize, but a leading zero does not make a number octal.
func parseLimitSize(text string) (int64, error) {
	if n, err := strconv.ParseInt(text, 10, 64); err == nil {
		return n, nil
	}
	return units.ParseSize(text)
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
	n, err := parseLimitSize(strings.TrimSpace(size))
	switch {
	case err != nil || seconds == 0:
		return 0, errors.New("it must be a rate such as 1MB/s, 512KiB/s or 10MB/min")
	case n > 0 && n < seconds:
		return 0, errors.New("it must be at least 1B/s")
	}
	return n / seconds, nil
}
