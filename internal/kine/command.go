package kine

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/pprof"
	"net/url"
	"regexp"
	"strings"
	"sync"

	"github.com/prometheus/client_golang/prometheus"
	"github.com/prometheus/client_golang/prometheus/promhttp"

	"github.com/keelson-io/keelson/internal/base/reason"
	"github.com/keelson-io/keelson/internal/kine/takeover"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/listen"
)

// Program holds the settings that the server gets from the program that runs it, such as the environment and the output streams.
type Program struct {
	// Host is passed to the server. Run sets its Logger.
	Host server.Environment
	// Environ has the KINE_ and KEELSON_ variables.
	Environ        []string
	Stdout, Stderr io.Writer
	// Version is Keelson's version. Optional.
	Version string
	// OwnHelp makes Run return flag.ErrHelp instead of printing the help.
	OwnHelp bool
	// Starting is called with the server's logger, before the server starts. Optional.
	Starting func(*slog.Logger)
}

// UsageError marks an error in the command line.
type UsageError struct{ error }

// Run is the kine command. It serves until ctx ends.
func (p Program) Run(ctx context.Context, args []string) error {
	commands := map[string]func(context.Context, *commandLine) error{"": p.serve, "release": p.release, "accept": p.accept, "drop": p.drop}
	word := ""
	if len(args) > 0 && args[0] != "" && commands[args[0]] != nil {
		word, args = args[0], args[1:]
	}
	c := commandLineOf(word)
	err := c.parse(args, p.Environ)
	switch {
	case errors.Is(err, flag.ErrHelp) && p.OwnHelp:
	case errors.Is(err, flag.ErrHelp):
		_, err = fmt.Fprint(p.Stdout, help(word))
	case err != nil:
		err = UsageError{err}
	case c.version:
		_, err = fmt.Fprintf(p.Stdout, "kine version v0.18 (%s)\n", strings.TrimSpace("keelson "+p.Version))
	default:
		c.Logger = c.newLogger(p.Stderr)
		err = commands[word](ctx, c)
	}
	return err
}

func (p Program) serve(ctx context.Context, c *commandLine) error {
	p.Host.Logger = c.Logger
	if p.Starting != nil {
		p.Starting(c.Logger)
	}
	c.Logger.Info("starting Keelson in place of kine", "version", p.Version)
	if names := c.ignored(); len(names) > 0 {
		c.Logger.Warn("these flags have no effect in Keelson", "flags", strings.Join(names, " "))
	}
	// Detect an invalid or busy address now, before the takeover makes kine's table read-only.
	if c.metricsAddress != "0" {
		probe, err := net.Listen("tcp", cmp.Or(c.metricsAddress, ":8080"))
		if err != nil {
			return fmt.Errorf("--metrics-bind-address must be a free host:port, or 0: %w", err)
		}
		probe.Close()
	}
	p.Host.Spellings = settingFor()
	s, err := Start(ctx, c.Config, p)
	if err != nil {
		if ctx.Err() == nil {
			return rewordedError{err}
		}
		c.Logger.Info("stopped before the server was ready", "error", err)
		return nil
	}
	if err := c.serveMetrics(s); err != nil {
		return errors.Join(fmt.Errorf("--metrics-bind-address: %w", err), s.Close())
	}
	c.Logger.Info("Kine available at " + s.ClientURLs()[0]) // same text as in kine, because scripts wait for it
	<-s.Done()
	return s.Close()
}

// serveMetrics serves /metrics until the server stops. As in kine, the endpoint asks for no client certificate.
func (c *commandLine) serveMetrics(s *server.Instance) error {
	if c.metricsAddress == "0" {
		return nil
	}
	registry := prometheus.NewRegistry()
	mux := http.NewServeMux()
	if err := s.Register(registry); err != nil {
		return err
	}
	mux.Handle("/metrics", promhttp.HandlerFor(registry, promhttp.HandlerOpts{}))
	if c.profiling {
		mux.HandleFunc("/debug/pprof/", pprof.Index)
		mux.HandleFunc("/debug/pprof/profile", pprof.Profile)
		mux.HandleFunc("/debug/pprof/symbol", pprof.Symbol)
		mux.HandleFunc("/debug/pprof/trace", pprof.Trace)
	}
	u := url.URL{Scheme: "http", Host: cmp.Or(c.metricsAddress, ":8080")}
	var o listen.Options
	var err error
	if t := c.ServerTLSConfig; t.CertFile != "" && !c.plainMetrics {
		u.Scheme = "https"
		if o.TLS, err = listen.NewTLS(listen.TLSOptions{CertFile: t.CertFile, KeyFile: t.KeyFile, Log: c.Logger}); err != nil {
			return err
		}
	}
	listeners, err := listen.Open([]url.URL{u}, o)
	if err != nil {
		return err
	}
	ctx, stop := context.WithCancel(context.Background())
	s.AtStop(stop)
	go func() {
		if err := listen.NewServer(listen.ServerOptions{Listeners: listeners, Name: "metrics", Log: c.Logger, HTTP: mux}).Run(ctx); err != nil {
			c.Logger.Error("metrics are no longer served", "error", err)
		}
	}()
	return nil
}

// existingTable returns the location of kine's table for a command other than the server.
func (p Program) existingTable(c *commandLine, verb string) (takeover.Options, error) {
	table, err := c.table(c.Logger)
	if err != nil {
		return table, err
	}
	if table.File+table.Postgres.URL == "" {
		return table, errors.New("a store in memory has no table to " + verb)
	}
	for _, v := range p.Environ {
		if file, ok := strings.CutPrefix(v, "KEELSON_DATASTORE_PASSWORD_FILE="); ok {
			table.Postgres.PasswordFile = file
		}
	}
	table.DryRun, table.AcceptLoss = c.dryRun, c.yes
	return table, nil
}

// result prints the fields as JSON, or the text, as -w says.
func (p Program) result(c *commandLine, fields map[string]any, text string) error {
	if c.json {
		return json.NewEncoder(p.Stdout).Encode(fields)
	}
	if c.dryRun {
		text += "\nNothing was changed."
	}
	_, err := fmt.Fprintln(p.Stdout, text)
	return err
}

func (p Program) drop(ctx context.Context, c *commandLine) error {
	table, err := p.existingTable(c, "drop")
	if err != nil {
		return err
	}
	if !c.yes && !c.dryRun {
		return UsageError{errors.New("this removes kine's rows permanently. With SQLite, a copy of the file is then no backup, and kine cannot start on it. Add --yes to do that")}
	}
	if err := takeover.Drop(ctx, table); err != nil {
		return fmt.Errorf("drop kine's rows: %w", err)
	}
	text := "kine's rows are removed, and their space is free. The table stays blocked."
	if c.dryRun {
		text = "Keelson's store is intact. This would remove all of kine's rows permanently."
	}
	return p.result(c, map[string]any{"changed": !c.dryRun}, text)
}

func (p Program) accept(ctx context.Context, c *commandLine) error {
	table, err := p.existingTable(c, "accept")
	if err != nil {
		return err
	}
	if err := takeover.Accept(ctx, table); err != nil {
		return fmt.Errorf("accept kine's table: %w", err)
	}
	text := "Keelson continues with its current data. Nothing was restored."
	if c.dryRun {
		text = "Keelson would continue with its current data. A copy of kine's table that was put back would not be restored."
	}
	return p.result(c, map[string]any{"changed": !c.dryRun}, text)
}

func (p Program) release(ctx context.Context, c *commandLine) error {
	table, err := p.existingTable(c, "release")
	if err != nil {
		return err
	}
	r, err := takeover.Release(ctx, table)
	if err != nil {
		return fmt.Errorf("release kine's table: %w", err)
	}
	fields := map[string]any{"changed": !c.dryRun && (r.WasBlocked || r.Store != ""), "was_blocked": r.WasBlocked, "revision": r.Revision, "store": r.Store}
	if r.Store != "" && c.Shared() {
		r.Store = "the schema " + r.Store
	}
	if c.dryRun {
		return p.result(c, fields, previewRelease(r))
	}
	text := "kine's table was not blocked."
	if r.WasBlocked {
		text = fmt.Sprintf("kine can write its table again. It continues at revision %d.", r.Revision)
	}
	if r.Lacks != "" {
		text += "\n" + r.Lacks
	}
	if r.Store != "" {
		text += "\nKeelson's data is kept in " + r.Store
	}
	return p.result(c, fields, text)
}

func previewRelease(r takeover.Released) string {
	text := "kine's table is not blocked."
	if r.WasBlocked {
		text = fmt.Sprintf("This would let kine write its table again. It would continue at revision %d.", r.Revision)
	}
	if r.Lacks != "" {
		text += "\n" + r.Lacks
	}
	if r.Store != "" {
		text += fmt.Sprintf("\nKeelson's data is in %s, which would be renamed if no server runs on it.", r.Store)
	}
	return text
}

// newLogger returns a logger that uses kine's field names and level names.
func (c *commandLine) newLogger(w io.Writer) *slog.Logger {
	asJSON := c.LogFormat == "json"
	o := &slog.HandlerOptions{ReplaceAttr: func(_ []string, a slog.Attr) slog.Attr {
		switch {
		case a.Key == slog.LevelKey:
			a.Value = slog.StringValue(strings.Replace(strings.ToLower(a.Value.String()), "warn", "warning", 1))
			if asJSON {
				a.Key = "severity"
			}
		case a.Key == slog.MessageKey:
			a.Value = slog.StringValue(reword(a.Value.String()))
			if asJSON {
				a.Key = "message"
			}
		}
		return a
	}}
	if c.debug {
		o.Level = slog.LevelDebug
	}
	if asJSON {
		return reason.PlainLogger(slog.NewJSONHandler(w, o))
	}
	return reason.PlainLogger(slog.NewTextHandler(w, o))
}

// The server's advice names the flags of "keelson serve", and the kine command refuses most of those. The steps of a plan are spelled by
// settingFor, and the texts of conditions name no flags. Only the log and the error of a start are reworded. Programs that use package
// endpoint keep the flags: they have Config.Flags.

// kineFlagFor maps flags of the server to the flags of kine that set the same thing.
var kineFlagFor = map[string]string{
	"data-dir":                  "--endpoint",
	"datastore":                 "--endpoint",
	"listen-client-urls":        "--listen-address",
	"advertise-client-urls":     "--listen-address",
	"cert-file":                 "--server-cert-file", // kine's own --cert-file and --key-file are for Postgres
	"key-file":                  "--server-key-file",
	"auto-compaction-retention": "--compact-interval",
	"log-level":                 "--debug",
}

// settingFor maps each flag of the server to the flag or variable that the kine command takes for it.
var settingFor = sync.OnceValue(func() map[string]string {
	all := map[string]string{}
	kine := newCommandLine().set
	for _, name := range config.FlagNames() {
		variable := config.Variables(name)[0]
		switch {
		case kineFlagFor[name] != "":
			all[name] = kineFlagFor[name]
		case kine.Lookup(name) != nil, decidedByKine[variable] != "", !strings.HasPrefix(variable, "KEELSON_"):
		default:
			all[name] = variable
		}
	}
	return all
})

var (
	// otherCommand matches a command of keelson, to the end of its clause. The flags there are that command's.
	otherCommand = regexp.MustCompile(`(?m)\bkeelson [a-z].*?(\. |, or |$)`)
	// flagWord matches a flag, and the number that follows it as its value.
	flagWord = regexp.MustCompile(`(^|[ (])--([a-z0-9-]+)( \d\w*)?`)
)

// reword returns advice in which the server's flags are replaced by what the kine command takes.
func reword(advice string) string {
	if !strings.Contains(advice, "--") {
		return advice
	}
	advice = strings.ReplaceAll(advice, "Check --data-dir and --wal-dir", "Check --data-dir") // kine has no --wal-dir
	var b strings.Builder
	done := 0
	for _, command := range otherCommand.FindAllStringIndex(advice, -1) {
		b.WriteString(rewordFlags(advice[done:command[0]]))
		b.WriteString(advice[command[0]:command[1]])
		done = command[1]
	}
	return b.String() + rewordFlags(advice[done:])
}

func rewordFlags(text string) string {
	var settings []string
	text = flagWord.ReplaceAllStringFunc(text, func(word string) string {
		parts := flagWord.FindStringSubmatch(word)
		before, setting, value := parts[1], settingFor()[parts[2]], parts[3]
		if setting == "" {
			return word
		}
		settings = append(settings, setting)
		return before + setting + strings.Replace(value, " ", "=", 1)
	})
	for _, setting := range settings { // two flags, or a flag and its variable, may have become the same word
		twice := regexp.MustCompile(setting + " and " + setting + `([^\w-]|$)`)
		text = twice.ReplaceAllString(text, setting+"$1")
	}
	return text
}

// rewordedError is an error whose advice fits the kine command.
type rewordedError struct{ error }

func (e rewordedError) Error() string { return reword(e.error.Error()) }

func (e rewordedError) Unwrap() error { return e.error }
