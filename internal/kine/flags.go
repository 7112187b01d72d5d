package kine

import (
	"errors"
	"flag"
	"fmt"
	"io"
	"slices"
	"strings"
	"time"

	"github.com/keelson-io/keelson/internal/base/human"
)

// commandLine is kine's flags and their values. The defaults are kine's.
type commandLine struct {
	Config
	set      *flag.FlagSet
	passedOn []string // see passOn

	metricsAddress          string
	profiling, plainMetrics bool
	debug, version          bool
	yes                     bool // only drop and release have this flag
	dryRun, json            bool // the server lacks these flags
}

// withoutVariable has the flags that no KINE_ variable sets.
var withoutVariable = []string{"version", "v", "yes", "dry-run", "json", "w", "write-out"}

// everyAddress is the default of --listen-address.
const everyAddress = "0.0.0.0:2379"

// noEffect is the help text of a kine flag that Keelson accepts but ignores.
const noEffect = "has no effect"

func newCommandLine() *commandLine {
	c := &commandLine{set: flag.NewFlagSet("kine", flag.ContinueOnError)}
	f := c.set
	pool := &c.ConnectionPoolConfig
	f.SetOutput(io.Discard)
	duration := func(p *time.Duration, name string, value time.Duration, usage string) {
		*p = value
		f.Var(human.DurationFlag(p), name, usage)
	}
	f.StringVar(&c.Endpoint, "endpoint", "", "the database: sqlite://PATH, postgres://… or memory://; "+defaultFile+" if not given")
	f.StringVar(&c.Listener, "listen-address", everyAddress, "where clients connect: host:port or unix://PATH")
	f.StringVar(&c.ServerTLSConfig.CertFile, "server-cert-file", "", "the server's certificate")
	f.StringVar(&c.ServerTLSConfig.KeyFile, "server-key-file", "", "the server's key")
	f.StringVar(&c.ServerTLSConfig.TrustedCAFile, "trusted-ca-file", "", "require client certificates signed by these CAs")
	f.StringVar(&c.BackendTLSConfig.CAFile, "ca-file", "", "the CAs that verify the certificate of Postgres")
	f.StringVar(&c.BackendTLSConfig.CertFile, "cert-file", "", "the client certificate for Postgres")
	f.StringVar(&c.BackendTLSConfig.KeyFile, "key-file", "", "the client key for Postgres")
	f.IntVar(&pool.MaxIdle, "datastore-max-idle-connections", 20, "how many unused connections to Postgres stay open")
	f.IntVar(&pool.MaxOpen, "datastore-max-open-connections", 0, "how many connections to Postgres may be open: at least 4; 0 means 8")
	duration(&pool.MaxLifetime, "datastore-connection-max-lifetime", 0, "the age at which a connection is replaced; 0 means 1h")
	duration(&pool.MaxIdleTime, "datastore-connection-max-idle-time", 2*time.Minute, "how long an unused connection stays open")
	duration(&c.PollInterval, "datastore-poll-interval", time.Second, "how often to look for changes that Postgres did not announce")
	duration(&c.NotifyInterval, "watch-progress-notify-interval", defaultNotifyInterval, "the time between the progress notifications of a watch")
	f.StringVar(&c.EmulatedETCDVersion, "emulated-etcd-version", "3.6.11", "the version that Status reports")
	duration(&c.CompactInterval, "compact-interval", 0, "compact history that is older than this; 0 leaves compaction to the clients")
	f.IntVar(&c.CompactIntervalJitter, "compact-interval-jitter", 0, "change --compact-interval at random, by up to this many percent")
	f.Int64Var(&c.CompactMinRetain, "compact-min-retain", 1000, "how many revisions an automatic compaction keeps at least")
	f.StringVar(&c.metricsAddress, "metrics-bind-address", ":8080", "where /metrics is served; 0 turns it off")
	f.BoolVar(&c.profiling, "metrics-enable-profiling", false, "serve /debug/pprof/ on the same address as /metrics")
	f.BoolVar(&c.plainMetrics, "metrics-ignore-tls-config", false, "serve /metrics without TLS")
	f.StringVar(&c.LogFormat, "log-format", "plain", "plain or json")
	c.passOn("sync", "strict or relaxed, as for keelson: relaxed reduces the wear on an SD card")
	c.passOn("sync-interval", "how long a relaxed write may stay in memory")
	c.passOn("sync-relaxed-prefixes", "more prefixes of keys whose writes are relaxed")
	f.BoolVar(&c.debug, "debug", false, "enable debug logging")
	f.BoolVar(&c.version, "version", false, "print the version")
	f.BoolVar(&c.version, "v", false, "")

	f.BoolVar(&c.BackendTLSConfig.SkipVerify, "skip-verify", false, noEffect) // kine ignores it for Postgres too
	f.BoolVar(&c.DisableHealthKey, "disable-health-key", false, noEffect)     // Keelson never creates that key
	duration(&c.CompactTimeout, "compact-timeout", 5*time.Second, noEffect)
	f.Int64Var(&c.CompactBatchSize, "compact-batch-size", 1000, noEffect)
	f.Int64Var(&c.PollBatchSize, "poll-batch-size", 500, noEffect)
	for name := range strings.FieldsSeq(`slow-sql-threshold slow-sql-warning-threshold peer-bind-address peer-advertise-address
		s3-bucket s3-folder s3-endpoint s3-region s3-access-key s3-secret-key s3-session-token s3-profile s3-ca-bundle`) {
		f.String(name, "", noEffect)
	}
	return c
}

// passOn defines a flag that kine lacks, and that the server gets as it is.
func (c *commandLine) passOn(name, usage string) {
	c.set.String(name, "", usage)
	c.passedOn = append(c.passedOn, name)
}

// parse prepares c for the kine command.
func (c *commandLine) parse(args, environ []string) error {
	err := c.read(args, environ)
	c.Listener = DecodeListener(c.Listener)
	return err
}

// read reads the KINE_ environment variables and then the flags. A flag overrides its variable.
func (c *commandLine) read(args, environ []string) error {
	for _, entry := range environ {
		variable, value, _ := strings.Cut(entry, "=")
		name, ok := strings.CutPrefix(variable, "KINE_")
		name = strings.ToLower(strings.ReplaceAll(name, "_", "-"))
		if ok && value != "" && c.set.Lookup(name) == nil && human.DidYouMean(name, []string{"trusted-ca-file"}) != "" {
			return fmt.Errorf("%q is unknown, and anybody could connect without it: did you mean KINE_TRUSTED_CA_FILE? Correct or remove it", variable)
		}
		if !ok || c.set.Lookup(name) == nil || slices.Contains(withoutVariable, name) {
			continue
		}
		// As in kine, an empty variable is ignored unless its flag takes a string.
		if _, text := c.set.Lookup(name).Value.(flag.Getter).Get().(string); value == "" && !text {
			continue
		}
		if err := c.set.Set(name, value); err != nil {
			return human.ExplainFlagError(c.set, name, fmt.Errorf("invalid value %q for %s", value, variable))
		}
	}
	switch err := human.ParseFlags(c.set, args); {
	case errors.Is(err, flag.ErrHelp), err == nil && (c.set.Arg(0) == "help" || c.set.Arg(0) == "h"):
		return flag.ErrHelp
	case err != nil:
		// The error may quote a malformed argument, such as an endpoint with a password. Cut the URL from the message.
		if before, _, ok := strings.Cut(err.Error(), "://"); ok {
			return errors.New(before + "://…")
		}
		return err
	case c.set.NArg() > 0:
		return errors.New("kine takes only flags. A command such as release must come first")
	case c.LogFormat != "plain" && c.LogFormat != "json":
		return fmt.Errorf("--log-format must be plain or json, not %q", c.LogFormat)
	}
	for _, name := range c.passedOn {
		if value := c.set.Lookup(name).Value.String(); value != "" {
			c.Flags = append(c.Flags, "--"+name+"="+value)
		}
	}
	return nil
}

// ParseConfig parses kine's flags and environment variables. If a setting is invalid, Start returns the error later.
func ParseConfig(args, environ []string) Config {
	c := newCommandLine()
	c.parseErr = c.read(args, environ) // endpoint.Listen decodes Listener, which the caller may still change
	return c.Config
}

// ignored returns the flags that the user has set, but that have no effect with the chosen --endpoint.
func (c *commandLine) ignored() (names []string) {
	c.set.Visit(func(f *flag.Flag) {
		postgres := strings.HasPrefix(f.Name, "datastore-") || slices.Contains([]string{"ca-file", "cert-file", "key-file"}, f.Name)
		if f.Value.String() != "" && (f.Usage == noEffect || postgres && !c.Shared()) {
			names = append(names, "--"+f.Name)
		}
	})
	return names
}

// commandLineOf returns the flags of the word after "kine", or those of the server for "".
func commandLineOf(word string) *commandLine {
	c := newCommandLine()
	switch word {
	case "drop":
		c.set.BoolVar(&c.yes, "yes", false, "confirm that kine's rows are deleted permanently")
	case "release":
		c.set.BoolVar(&c.yes, "yes", false, "with Postgres, go on although kine does not get the store's keys or its users")
	}
	if word != "" {
		c.set.BoolVar(&c.dryRun, "dry-run", false, "make the checks, say what would be lost, and change nothing")
		c.set.Func("write-out", `or -w: simple or json. JSON has one object, with "changed"`, c.setFormat)
		c.set.Func("w", "", c.setFormat)
		c.set.BoolVar(&c.json, "json", false, "the same as -w json")
	}
	return c
}

func (c *commandLine) setFormat(format string) error {
	if format != "simple" && format != "json" {
		return errors.New("unknown format: use simple or json")
	}
	c.json = format == "json"
	return nil
}

// Flags returns the flags that the help shows for a word such as "drop", or for the server if that is "".
func Flags(word string) (used, ignored []*flag.Flag) {
	commandLineOf(word).set.VisitAll(func(f *flag.Flag) {
		switch f.Usage {
		case "":
		case noEffect:
			ignored = append(ignored, f)
		default:
			used = append(used, f)
		}
	})
	return used, ignored
}

// VariablesHelp is the paragraph of the help on the KINE_ variables.
const VariablesHelp = "Each of kine's flags has an environment variable, such as KINE_ENDPOINT. The flag overrides it."

// help returns the help of a program that embeds this command line.
func help(word string) string {
	text := "Usage: kine [release | drop --yes | accept] [flags]\n\n" + VariablesHelp + "\n\n"
	used, ignored := Flags(word)
	for _, f := range used {
		text += strings.TrimSuffix("  --"+f.Name+"="+f.DefValue, "=") + "\n      " + f.Usage + "\n"
	}
	text += "\nThese flags are accepted, and have no effect:\n\n"
	for _, f := range ignored {
		text += "  --" + f.Name + "\n"
	}
	return text
}
