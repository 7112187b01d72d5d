package server

import (
	"errors"
	"fmt"
	"log/slog"
	"path/filepath"
	"slices"
	"strings"
	"time"
	"unicode"
	"unicode/utf8"

	"github.com/keelson-io/keelson/drivers/datadir"
	"github.com/keelson-io/keelson/internal/base/agekeys"
	"github.com/keelson-io/keelson/internal/base/human"
	"github.com/keelson-io/keelson/internal/cluster/pki"
	"github.com/keelson-io/keelson/internal/cluster/witness"
	"github.com/keelson-io/keelson/server/config"
	"github.com/keelson-io/keelson/server/front"
	"github.com/keelson-io/keelson/server/token"
)

// This file checks the flags that package config cannot check, and reads the files that they name.

// tokensOf returns the provider of --auth-token. It sets the TTL and the machine in t.
func tokensOf(o *config.Options, t token.Options) (token.Provider, error) {
	t.TTL = time.Duration(o.AuthTokenTTL) * time.Second
	t.Machine = o.Machine
	tokens, err := token.New(o.AuthToken, t)
	if err != nil {
		return nil, fmt.Errorf("--auth-token: %w", err)
	}
	return tokens, nil
}

// witnessOf returns the place of --witness, or nil. It does not access the place, which may hang or be unmounted.
func witnessOf(o *config.Options) (*witness.Place, error) {
	d, err := o.WitnessDestination()
	if err != nil || !d.IsSet() {
		return nil, err
	}
	place, err := witness.Open(d)
	if err == nil {
		place.RememberMountIn(o.MountNote(datadir.WitnessMount))
	}
	return place, err
}

// setRaftDefaults sets each Raft snapshot option that is 0 to its default value, and logs the change, as etcd does.
func setRaftDefaults(o *config.Options, logger *slog.Logger) {
	usual := config.Default()
	if o.SnapshotCount == 0 {
		o.SnapshotCount = usual.SnapshotCount
		logger.Info("updating snapshot-count to default", "given-snapshot-count", 0, "updated-snapshot-count", o.SnapshotCount)
	}
	if o.SnapshotCatchUpEntries == 0 {
		o.SnapshotCatchUpEntries = usual.SnapshotCatchUpEntries
		logger.Info("updating snapshot catch-up entries to default", "given-snapshot-catchup-entries", 0, "updated-snapshot-catchup-entries", o.SnapshotCatchUpEntries)
	}
}

var errSharedDatastore = errors.New("servers that share a --datastore find each other there")

// refuseOthers rejects --datastore if discovery is enabled or --initial-cluster lists other members. Those settings would have no effect.
func refuseOthers(o config.Options) error {
	switch others, err := o.Others(); {
	case err != nil:
		return err
	case o.InMemory() && (len(others) > 0 || o.Discovers()):
		return errors.New("a server with --datastore=memory: cannot have other members: remove them from --initial-cluster, and use no discovery")
	case len(others) > 0 && o.Datastore != "":
		return fmt.Errorf("--initial-cluster names other members (%s): %w: name this member only, or none", strings.Join(others, ", "), errSharedDatastore)
	case o.Discovers() && o.Datastore != "":
		return fmt.Errorf("--discovery-endpoints and --discovery-srv are not possible with --datastore: %w", errSharedDatastore)
	}
	return nil
}

// refuseUnprotected keeps a server from serving the data of "keelson init" to anybody after its settings were lost. The directory of the
// certificates is the evidence, because it outlasts the settings, and all versions of init have made it.
func refuseUnprotected(o *config.Options) error {
	verifies := o.ClientTLS.TrustedCAFile != "" || o.ClientTLS.ClientCertAuth
	if o.InMemory() || verifies && slices.ContainsFunc(o.ListenClientURLs, front.Secure) {
		return nil
	}
	dir := pki.Beside(o.DataDir)
	if dir == "" {
		return nil
	}
	if real, err := filepath.EvalSymlinks(o.DataDir); filepath.Base(o.DataDir) != "data" && (err != nil || filepath.Base(real) != "data") {
		return fmt.Errorf("these settings would serve the data without client certificates, but it lies beside %s, which keelson init or keelson join has made. "+
			"If this is a copy, move it to another directory. Otherwise start the server with the keelson.yaml of that command", dir)
	}
	return fmt.Errorf("these settings would serve the data without client certificates, but keelson init or keelson join has set this server up with %s. "+
		"Start it with the keelson.yaml of that command, which has pki-dir and an https URL in listen-client-urls. "+
		"Under systemd, /etc/keelson/keelson.env needs the line ETCD_CONFIG_FILE=/etc/keelson/keelson.yaml. "+
		"To use other certificates, give --cert-file, --key-file and --trusted-ca-file. To serve without them, move %[1]s away", dir)
}

// maxPassword is the longest password that bcrypt takes, in bytes.
const maxPassword = 72

// readRootPassword returns the password in --initial-root-password-file, or "" without that flag. It refuses a password that a client
// could not send, or that is probably a mistake. Errors show no part of the file.
func readRootPassword(path string) (string, error) {
	if path == "" {
		return "", nil
	}
	password, err := human.ReadPassword(path)
	var fault string
	switch {
	case err != nil:
		return "", fmt.Errorf("--initial-root-password-file: %w", err)
	case strings.TrimSpace(password) == "":
		fault = "is empty: write the password into it"
	case strings.ContainsAny(password, "\r\n"):
		fault = "has several lines: keep only the password"
	case !utf8.ValidString(password), strings.ContainsFunc(password, unicode.IsControl):
		fault = "has control characters, or is not text: save only the password, as UTF-8"
	case len(password) > maxPassword:
		fault = fmt.Sprintf("has a password of more than %d bytes, which is bcrypt's limit: choose a shorter one", maxPassword)
	default:
		return password, nil
	}
	return "", fmt.Errorf("--initial-root-password-file: %s %s", path, fault)
}

// checkHealingKey refuses a wrong key at the start, and not only on the day of the damage. --restore-if-empty has its own check.
func checkHealingKey(f *config.Options) error {
	if f.BackupIdentityFile == "" || f.BackupContinuous == 0 || f.RestoreIfEmpty {
		return nil
	}
	keys, err := agekeys.Reread(f.BackupIdentityFile)
	if err != nil {
		return err
	}
	if keys == nil {
		return errors.New("--backup-identity-file must be a regular file: the server reads it when it meets damage")
	}
	return agekeys.CheckPair(keys, f.BackupRecipients)
}
