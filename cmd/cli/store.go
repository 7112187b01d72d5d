package cli

import (
	"context"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"fmt"
	"os"
	"slices"
	"strings"

	"github.com/keelson-io/keelson/cmd/cli/command"
	"github.com/keelson-io/keelson/cmd/cli/resolve"
	"github.com/keelson-io/keelson/internal/base/pemfile"
	"github.com/keelson-io/keelson/internal/protocol/adminpb"
	"github.com/keelson-io/keelson/server/remedy"
)

// StoreGroup is "keelson store".
var StoreGroup = &command.Command{
	Name:    "store",
	Brief:   "manage a host's stores",
	Summary: "Create and manage the stores of 'keelson host'.",
	Examples: [2]string{
		"keelson store create red --client-ca red-ca.crt",
		"keelson store list",
	},
	Details: `A host is one process that serves many stores, each like a separate etcd cluster. A command that changes a store
returns when all running hosts have applied the change.`,
}

// storeChange is a command that changes a store.
type storeChange struct{ resolve.Host }

func (c *storeChange) Define(f *command.Flags) {
	f.Output(`the field "changed", and the store as 'keelson store show' prints it`)
	c.Destructive = true
	c.Host.Define(f)
}

// apply makes the change, and prints the sentence that describe returns.
func (c *storeChange) apply(ctx context.Context, p *command.Program, change func(context.Context, adminpb.StoresClient) (*adminpb.StoreChangeResponse, error),
	describe func(*adminpb.StoreChangeResponse) string) error {
	return c.Call(ctx, func(ctx context.Context, host adminpb.StoresClient) error {
		resp, err := change(ctx, host)
		if err != nil {
			return err
		}
		return p.Result(map[string]any{"changed": resp.Changed, "store": storeAsJSON(resp.Store)}, describe(resp)+"\n"+conditionLines(resp.Store, c.ConnectionFlags()))
	})
}

// StoreCreate is "keelson store create".
var StoreCreate = &command.Command{
	Name:    "store create",
	Summary: "Create an empty store, and specify which clients may use it.",
	Examples: [2]string{
		"keelson store create red --client-ca red-ca.crt",
		"keelson store create blue --client-name blue-apiserver --quota 400MB",
	},
	Usage: []string{"NAME [--client-name CN]… [--client-ca FILE] [--quota SIZE] [flags]"},
	Details: `NAME has up to 36 lower-case letters, digits and hyphens. A client's certificate determines which store the client
reaches, so give --client-name, --client-ca or both. The host refuses settings that would match the clients of another store, or
the administrators.

If the store already exists with the same settings, the command succeeds.`,
	Needs:     "the store's NAME",
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(storeCreateCommand) },
}

type storeCreateCommand struct {
	storeChange
	settings storeSettings
	request  adminpb.StoreCreateRequest
}

func (c *storeCreateCommand) Define(f *command.Flags) {
	c.settings.Define(f)
	f.Own("--suspended", "admit no client until 'keelson store resume'. Use it for a store that you are about to restore into", &c.request.Suspended)
	c.storeChange.Define(f)
}

func (c *storeCreateCommand) Run(ctx context.Context, p *command.Program, args []string) (err error) {
	r := &c.request
	r.Name = args[0]
	if !p.Flags.Given("client-name") && !p.Flags.Given("client-ca") {
		return command.UsageError("say who the store's clients are: give --client-name, --client-ca or both")
	}
	if r.Settings, err = c.settings.read(); err != nil {
		return err
	}
	return c.apply(ctx, p, func(ctx context.Context, host adminpb.StoresClient) (*adminpb.StoreChangeResponse, error) {
		return host.Create(ctx, r)
	}, func(resp *adminpb.StoreChangeResponse) string {
		if !resp.Changed {
			return fmt.Sprintf("the store %s exists with these settings, and is %s", r.Name, storeState(resp.Store))
		}
		if r.Suspended {
			return fmt.Sprintf("created the store %s, which is suspended\n%s", r.Name, settingsLines(resp.Store))
		}
		return fmt.Sprintf("created the store %s\n%s", r.Name, settingsLines(resp.Store))
	})
}

// StoreSet is "keelson store set".
var StoreSet = &command.Command{
	Name:    "store set",
	Summary: "Change the given settings of a store, and keep the others.",
	Examples: [2]string{
		"keelson store set red --quota 2GB",
		"keelson store set red --unset quota",
	},
	Usage: []string{"NAME [--client-name CN]… [--client-ca FILE] [--quota SIZE] [--unset SETTING]"},
	Details: `If you give --client-name or --server-name, the new names replace all previous names of that flag. The hosts close
the connections of clients that the store no longer admits. To rotate a CA, first set a file that contains both the old and the
new CA. Changing the quota reloads the store, so its clients reconnect.`,
	Needs:     "the store's NAME",
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(storeSetCommand) },
}

type storeSetCommand struct {
	storeChange
	settings storeSettings
	request  adminpb.StoreSetRequest
}

func (c *storeSetCommand) Define(f *command.Flags) {
	c.settings.Define(f)
	f.Own("--unset SETTING", "remove client-name, client-ca, quota, or server-name with its certificate. May be repeated", c.settings.unset)
	c.storeChange.Define(f)
}

func (c *storeSetCommand) Run(ctx context.Context, p *command.Program, args []string) (err error) {
	r := &c.request
	r.Name = args[0]
	if r.Fields, err = c.settings.fields(p.Flags); err != nil {
		return err
	}
	if r.Settings, err = c.settings.read(); err != nil {
		return err
	}
	return c.apply(ctx, p, func(ctx context.Context, host adminpb.StoresClient) (*adminpb.StoreChangeResponse, error) {
		return host.Set(ctx, r)
	}, func(resp *adminpb.StoreChangeResponse) string {
		if !resp.Changed {
			return fmt.Sprintf("the store %s already has these settings", r.Name)
		}
		return fmt.Sprintf("changed the store %s\n%s", r.Name, settingsLines(resp.Store))
	})
}

// StoreSuspend is "keelson store suspend".
var StoreSuspend = &command.Command{
	Name:    "store suspend",
	Summary: "Close a store's connections on all hosts, and refuse new ones.",
	Examples: [2]string{
		"keelson store suspend red",
		"keelson store suspend red --data-dir /var/lib/keelson",
	},
	Usage:     []string{"NAME [flags]"},
	Details:   `The data is kept. 'keelson store resume' ends the suspension.`,
	Needs:     "the store's NAME",
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(storeSuspendCommand) },
}

type storeSuspendCommand struct{ storeChange }

func (c *storeSuspendCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	name := args[0]
	return c.apply(ctx, p, func(ctx context.Context, host adminpb.StoresClient) (*adminpb.StoreChangeResponse, error) {
		return host.Suspend(ctx, &adminpb.StoreRequest{Name: name})
	}, func(resp *adminpb.StoreChangeResponse) string {
		if !resp.Changed {
			return fmt.Sprintf("the store %s is already suspended", name)
		}
		return "suspended the store " + name
	})
}

// StoreResume is "keelson store resume".
var StoreResume = &command.Command{
	Name:    "store resume",
	Summary: "Let a suspended store serve its clients again, or bring a deleted store back within a day.",
	Examples: [2]string{
		"keelson store resume red",
		"keelson store resume red --data-dir /var/lib/keelson",
	},
	Usage:     []string{"NAME [flags]"},
	Details:   `If a restore or a migration into the store is in progress, that operation fails, and the store keeps its old data.`,
	Needs:     "the store's NAME",
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(storeResumeCommand) },
}

type storeResumeCommand struct{ storeChange }

func (c *storeResumeCommand) Run(ctx context.Context, p *command.Program, args []string) error {
	name := args[0]
	return c.apply(ctx, p, func(ctx context.Context, host adminpb.StoresClient) (*adminpb.StoreChangeResponse, error) {
		return host.Resume(ctx, &adminpb.StoreRequest{Name: name})
	}, func(resp *adminpb.StoreChangeResponse) string {
		switch {
		case !resp.Changed:
			return fmt.Sprintf("the store %s is already active", name)
		case resp.Previous.GetReplacing():
			return fmt.Sprintf("resumed the store %s with its old data. The unfinished new data is not used", name)
		}
		return "resumed the store " + name
	})
}

// StoreDelete is "keelson store delete".
var StoreDelete = &command.Command{
	Name:    "store delete",
	Summary: "Close a store's connections on all hosts, and drop its data after a day.",
	Examples: [2]string{
		"keelson store delete red",
		"keelson store delete red --purge --dry-run",
	},
	Usage: []string{"NAME [--purge | --forget] [flags]"},
	Details: `During that day, 'keelson store resume' brings the store back, and no other store can take its name or admit its
clients. Backups are never removed.`,
	Needs:     "the store's NAME",
	MaxArgs:   1,
	NewRunner: func() command.Runner { return new(storeDeleteCommand) },
}

type storeDeleteCommand struct {
	storeChange
	request adminpb.StoreDeleteRequest
	dryRun  bool
}

func (c *storeDeleteCommand) Define(f *command.Flags) {
	f.Own("--purge", "drop the data now, and let other stores take the name and the clients. This cannot be undone", &c.request.Purge)
	f.Own("--forget", "remove a store's damaged entry from the host's catalog, and keep the store's data", &c.request.Forget)
	f.DryRun("say what would be dropped, and when", &c.dryRun)
	c.storeChange.Define(f)
}

func (c *storeDeleteCommand) Run(ctx context.Context, p *command.Program, args []string) (err error) {
	r := &c.request
	r.Name = args[0]
	if c.dryRun {
		return c.preview(ctx, p)
	}
	return c.apply(ctx, p, func(ctx context.Context, host adminpb.StoresClient) (*adminpb.StoreChangeResponse, error) {
		return host.Delete(ctx, r)
	}, func(resp *adminpb.StoreChangeResponse) string {
		if resp.Store != nil {
			return fmt.Sprintf("the store %s is deleted. 'keelson store resume %[1]s' brings it back until %s", r.Name, storeTime(resp.Store.KeptUntil))
		}
		if r.Forget {
			return fmt.Sprintf("forgot the store %s. Its data stays in a directory or schema whose name has %[1]s_ and a random suffix", r.Name)
		}
		text := fmt.Sprintf("dropped the store %s and its data", r.Name)
		if flags := resp.Previous.GetBackupFlags(); len(flags) > 0 {
			text += ". Its backups stay: " + remedy.Words(flags).String()
		}
		return text
	})
}

// maxPEMFile bounds a file of certificates before it is read. The host's limit for the certificates themselves is lower.
const maxPEMFile = 1 << 20

// storeSettings holds the flags that "keelson store create" and "keelson store set" share.
type storeSettings struct {
	clientNames, serverNames  []string
	caFile, certFile, keyFile string
	quota                     int64
	removed                   []string // the values of --unset
}

// errEmptySetting refuses a value that probably comes from a shell variable that is not set. Ignoring it could admit more clients.
var errEmptySetting = errors.New("it is empty. Leave the flag out, or remove the setting with 'keelson store set --unset'")

func (s *storeSettings) Define(f *command.Flags) {
	name := func(to *[]string) func(string) error {
		return func(value string) error {
			if *to = append(*to, value); value == "" {
				return errEmptySetting
			}
			return nil
		}
	}
	file := func(to *string) func(string) error {
		return func(value string) error {
			if *to != "" {
				return errors.New("the flag is given twice. Put all certificates into one file")
			}
			if *to = value; value == "" {
				return errEmptySetting
			}
			return nil
		}
	}
	f.Own("--client-name CN", "admit only certificates with this common name. May be repeated", func(value string) error {
		if strings.HasPrefix(strings.ToUpper(strings.NewReplacer("/", "", " ", "").Replace(value)), "CN=") {
			return errors.New("give the name alone, without CN=")
		}
		return name(&s.clientNames)(value)
	})
	f.Own("--client-ca FILE", "the CAs that sign the store's client certificates; the host's --trusted-ca-file if not given", file(&s.caFile))
	f.Own("--quota SIZE", "the store's --quota-backend-bytes, such as 400MB; the host's quota if not given", s.setQuota)
	f.Own("--server-name NAME", "a DNS name for which the host presents the store's own server certificate (SNI). It grants no access. May be repeated", name(&s.serverNames))
	f.Own("--server-cert-file FILE", "the server certificate for --server-name, with its intermediates", file(&s.certFile))
	f.Own("--server-key-file FILE", "the key of that certificate. The hosts keep it in their catalog of stores", file(&s.keyFile))
}

// unset takes a value of --unset.
func (s *storeSettings) unset(value string) error {
	for name := range strings.SplitSeq(value, ",") {
		switch name = strings.TrimPrefix(strings.TrimSpace(name), "--"); name {
		case "client-name", "client-ca", "quota":
			s.removed = append(s.removed, name)
		case "server-name":
			s.removed = append(s.removed, name, "server-cert-file", "server-key-file")
		default:
			return errors.New("it must be client-name, client-ca, quota or server-name")
		}
	}
	return nil
}

// fields returns the settings that "keelson store set" changes.
func (s *storeSettings) fields(f *command.Flags) (fields []string, _ error) {
	for _, name := range []string{"client-name", "client-ca", "quota", "server-name", "server-cert-file", "server-key-file"} {
		switch removed := slices.Contains(s.removed, name); {
		case removed && f.Given(name):
			return nil, command.UsageError("--%s is both given and removed by --unset", name)
		case removed || f.Given(name):
			fields = append(fields, name)
		}
	}
	if fields == nil {
		return nil, command.UsageError("give a setting to change, such as --quota or --client-name")
	}
	return fields, nil
}

// read reads the files, and returns the settings with plain PEM. So the same certificate is the same setting, however it was saved.
func (s *storeSettings) read() (*adminpb.StoreSettings, error) {
	out := &adminpb.StoreSettings{ClientNames: s.clientNames, Quota: s.quota}
	for _, name := range s.serverNames {
		out.ServerNames = append(out.ServerNames, strings.ToLower(strings.TrimSuffix(name, ".")))
	}
	if (s.certFile == "") != (s.keyFile == "") {
		return nil, command.UsageError("--server-cert-file and --server-key-file must be given together")
	}
	if s.caFile != "" {
		file, err := readSmallPEM(s.caFile)
		var certs []*x509.Certificate
		if err == nil {
			certs, err = file.Certificates(x509.ExtKeyUsageClientAuth)
		}
		if err != nil {
			return nil, fmt.Errorf("--client-ca: %w", err)
		}
		for _, cert := range certs {
			out.ClientCa += asPEM("CERTIFICATE", cert.Raw)
		}
	}
	if s.certFile != "" {
		if err := s.readKeyPair(out); err != nil {
			return nil, fmt.Errorf("--server-cert-file and --server-key-file: %w", err)
		}
	}
	return out, nil
}

func (s *storeSettings) readKeyPair(out *adminpb.StoreSettings) error {
	cert, err := readSmallPEM(s.certFile)
	key := cert
	if err == nil && s.keyFile != s.certFile {
		key, err = readSmallPEM(s.keyFile)
	}
	if err != nil {
		return err
	}
	pair, err := pemfile.KeyPair(cert, key)
	if err != nil {
		return err
	}
	for _, der := range pair.Certificate {
		out.ServerCert += asPEM("CERTIFICATE", der)
	}
	der, err := x509.MarshalPKCS8PrivateKey(pair.PrivateKey)
	out.ServerKey = asPEM("PRIVATE KEY", der)
	return err
}

// readSmallPEM reads a file that is small enough for the catalog.
func readSmallPEM(path string) (*pemfile.File, error) {
	if info, err := os.Stat(path); err == nil && info.Size() > maxPEMFile {
		return nil, fmt.Errorf("%s is larger than 1 MiB: give a file with only certificates or a key, in PEM", path)
	}
	return pemfile.Read(path)
}

func asPEM(kind string, der []byte) string {
	return string(pem.EncodeToMemory(&pem.Block{Type: kind, Bytes: der}))
}

// minStoreQuota catches a size without its unit. An empty store already takes a good part of it.
const minStoreQuota = 1_000_000

func (s *storeSettings) setQuota(text string) (err error) {
	if s.quota, err = resolve.ParseLimitSize(strings.TrimSpace(text)); err == nil && s.quota < minStoreQuota {
		return errors.New("give at least 1MB, with the unit. A store without --quota has the host's, and so does one after 'keelson store set --unset quota'")
	}
	return err
}
