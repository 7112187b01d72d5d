package cli

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"
	"time"

	"golang.org/x/term"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/display"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/internal/status/top"
)

// Top is "keelson top".
var Top = &command.Command{
	Name:    "top",
	Brief:   "show top writers and sizes",
	Summary: "Show what fills the store and who writes to it, and say what to do about it.",
	Examples: [2]string{
		"keelson top",
		"keelson top /registry/events/ --once",
	},
	Usage: []string{"[PREFIX] [flags]"},
	Details: `The command finds all servers of the cluster, and adds up their figures. On a terminal it shows a live view: the keys
1 to 5 choose a tab, Enter opens a prefix, the left arrow goes back, and q quits. Otherwise it prints one table. To see the
details of a row, give its prefix as PREFIX.

For a 'keelson host', the command shows the stores by size, writes and connections. Give --admin-socket, or the certificate of a
host administrator.`,
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(topCommand) },
}

const (
	maxTopLimit    = 1000
	minTopInterval = 100 * time.Millisecond
)

type topCommand struct {
	client     resolve.Client
	query      top.Query
	once, json bool
	html       string
	interval   time.Duration
	flags      *command.Flags
}

func (c *topCommand) Define(f *command.Flags) {
	c.flags = f
	c.interval = 2 * time.Second
	resolve.DefinePrefix(f)
	f.Own("--once", "print one table instead of the live view", &c.once)
	f.Own("--html FILE", "write the report as a self-contained HTML page, which contains no stored values. Use - for standard output", &c.html)
	f.Own("--limit N", "how many rows each list has, at most 1000. If not given: as many as fit in the live view, 10 in a table, and 20 with --html", &c.query.Limit)
	f.Own("--window DURATION", "average the rates over this time, from 30s to 5m. If not given: 30s, or 5m while an alarm is raised", &c.query.Window)
	f.Own("--interval DURATION", "how often to refresh the live view; 2s if not given", &c.interval)
	f.Server("--admin-socket PATH", "show the stores of the 'keelson host' that listens on this socket", &c.client.Socket)
	f.Output("one object, with sizes in bytes. table is the same as --once", command.FormatTable)
	c.client.UsualTimeout = "--dial-timeout"
	c.client.Define(f)
}

func (c *topCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	c.json = p.WantsJSON()
	c.once = c.once || p.Flags.Format == command.FormatTable
	if err := c.check(args); err != nil {
		return err
	}
	o, err := c.client.Survey()
	if errors.Is(err, resolve.ErrHost) {
		return c.showStores(ctx, p)
	}
	if err != nil {
		return err
	}
	decoder := display.NewDecoder()
	defer decoder.Close()
	decoder.Timeout = min(decoder.Timeout, o.Timeout)
	o.Decode = decoder.Decode
	collector := top.NewCollector(o)
	defer collector.Close()

	window, live := c.screen(p)
	switch {
	case c.query.Limit > 0:
	case live:
		c.query.Limit = 200
	case c.html != "":
		c.query.Limit = 20
	default:
		c.query.Limit = 10
	}
	report, err := collector.Collect(ctx, c.query)
	// An administrator's certificate leads to a server without etcd's services.
	if c.client.MayBeAdministrator(err) {
		if hostErr := c.showStores(ctx, p); !errors.As(hostErr, new(errNoHost)) {
			return hostErr
		}
	}
	switch {
	case err != nil:
		return err
	case c.html != "":
		return c.writePage(p, report)
	case c.json:
		return display.WriteJSON(p.Stdout, report)
	case live:
		err := top.Live{Collector: collector, Query: c.query, Interval: c.interval, NoColor: p.Getenv("NO_COLOR") != ""}.Run(ctx, report)
		if !errors.Is(err, top.ErrNoTerminal) {
			return err
		}
		fmt.Fprintf(p.Stderr, "keelson: top: %v\n", err)
	}
	return top.WriteTable(p.Stdout, report, window)
}

// screen returns the size that a table should have, and reports whether to show the live view instead.
func (c *topCommand) screen(p *command.Program) (window top.Window, live bool) {
	file, _ := p.Stdout.(*os.File)
	terminal := file != nil && term.IsTerminal(int(file.Fd()))
	if terminal && c.query.Limit == 0 {
		window.Width, window.Height, _ = term.GetSize(int(file.Fd())) // an unknown size is no limit
	}
	return window, terminal && !c.once && !c.json && c.html == "" && !slices.Contains([]string{"", "dumb", "unknown"}, p.Getenv("TERM"))
}

func (c *topCommand) check(args []string) error {
	switch f := c.flags; {
	case f.Given("limit") && (c.query.Limit < 1 || c.query.Limit > maxTopLimit):
		return command.UsageError("--limit must be between 1 and %d", maxTopLimit)
	case f.Given("window") && (c.query.Window < top.MinWindow || c.query.Window > top.MaxWindow):
		return command.UsageError("--window must be between 30s and 5m")
	case f.Given("html") && (c.html == "" || strings.HasPrefix(c.html, "--")):
		return command.UsageError("--html needs the name of a file")
	case c.html != "" && c.json:
		return command.UsageError("--html and --json exclude each other")
	case f.Given("interval") && (c.once || c.json || c.html != ""):
		return command.UsageError("--interval is for the live view: leave it out with --once, --json and --html")
	case c.interval < minTopInterval:
		return command.UsageError("--interval must be at least %v", minTopInterval)
	case len(args) == 1:
		c.query.Prefix = top.Name(args[0])
	}
	if c.html != "" {
		c.query.Below = 2
	}
	return nil
}

func (c *topCommand) writePage(p *command.Program, report *top.Report) error {
	if c.html == "-" {
		return top.WriteHTML(p.Stdout, report)
	}
	var page bytes.Buffer
	if err := top.WriteHTML(&page, report); err != nil {
		return err
	}
	if err := os.WriteFile(c.html, page.Bytes(), 0o600); err != nil {
		return err
	}
	for _, note := range report.Notes {
		fmt.Fprintln(p.Stderr, note)
	}
	_, err := fmt.Fprintf(p.Stdout, "Wrote %s. It has the names of keys and clients, and no values.\n", human.PrintableName(c.html))
	return err
}

// errNoHost wraps the error of a connection that does not lead to the admin service of a host.
type errNoHost struct{ error }

// showStores shows the stores of a host.
func (c *topCommand) showStores(ctx context.Context, p *command.Program) error {
	client := &c.client
	conn, err := client.ConnectHost(ctx)
	if err != nil {
		return errNoHost{err}
	}
	defer conn.Close()
	if c.query.Prefix != "" || c.html != "" || c.flags.Given("window") {
		return command.UsageError("a PREFIX, --html and --window are for one store: connect with a certificate of that store")
	}
	stores := &top.Stores{Client: adminpb.NewStoresClient(conn), Machine: top.Name(client.HostMachine), Timeout: client.SurveyTimeout()}
	stores.Flags = client.ConnectionFlags()
	if c.flags.Given("limit") {
		stores.Limit = c.query.Limit
	}
	report, err := stores.Collect(ctx)
	switch _, live := c.screen(p); {
	case err != nil:
		return err
	case c.json:
		return display.WriteJSON(p.Stdout, report)
	case live:
		err := stores.Run(ctx, report, c.interval)
		if !errors.Is(err, top.ErrNoTerminal) {
			return err
		}
		fmt.Fprintf(p.Stderr, "keelson: top: %v\n", err)
	}
	return stores.WriteTable(p.Stdout, report)
}
