package main

import (
	"cmp"
	"context"
	"encoding/json"
	"errors"
	"flag"
	"fmt"
	"io"
	"math"
	"os"
	"strings"

	"filippo.io/age"

	"github.com/keelson-io/keelson/backup"
	"github.com/keelson-io/keelson/etcdfile"
	"github.com/keelson-io/keelson/internal/snapshotfile"
	"github.com/keelson-io/keelson/server"
	"github.com/keelson-io/keelson/server/config"
)

const snapshotUsage = `Usage:

  keelson snapshot save FILE       save a snapshot of a running server
  keelson snapshot status FILE     show what a snapshot holds
  keelson snapshot restore FILE    make a server's data from a snapshot

Snapshots have etcd's format: etcdctl and etcdutl read and write the same files. Each of the three commands has a --help of
its own. The exit code is 0, 1 for a failure, and 2 for wrong usage.
`

// snapshot is called when no valid subcommand follows "keelson snapshot".
func (p *program) snapshot(_ context.Context, args []string) error {
	switch name := strings.Join(args[:min(1, len(args))], ""); name {
	case "help", "-h", "-help", "--help":
		fmt.Fprint(p.stdout, snapshotUsage)
		return nil
	case "":
		fmt.Fprint(p.stdout, snapshotUsage)
		return errUsage{flag.ErrHelp}
	default:
		return usageError("unknown command 'keelson snapshot %s'", name)
	}
}

const statusUsage = `Usage:

  keelson snapshot status FILE [flags]
  keelson snapshot status s3://BUCKET/KEY [flags]

Show the hash, the revision, the number of keys, the size and the storage version of a snapshot or of a member's database, as
etcdutl snapshot status does. The whole file is checked, and its sha256 if it has one. A gzip file is unpacked into TMPDIR.
An encrypted file is decrypted there, into a file that has no name.

`

func (p *program) snapshotStatus(ctx context.Context, args []string) error {
	format := "simple"
	f := p.flags(statusUsage)
	f.formats("simple, table, json or fields; simple if not given", &format)
	o := config.Default()
	defineSnapshotAccess(f, &o)
	file, err := f.parseFile(args)
	if err != nil {
		return err
	}
	print, known := map[string]func(io.Writer, etcdfile.Status) error{
		"simple": statusSimple, "table": statusTable, "json": statusJSON, "fields": statusFields,
	}[format]
	if !known {
		return usageError("unknown format %q: use simple, table, json or fields", format)
	}
	db, err := p.readSnapshot(ctx, file, &o, etcdfile.Options{})
	if err != nil {
		return err
	}
	s, err := db.Status()
	if err = errors.Join(err, db.Close()); err != nil {
		return err
	}
	return print(p.stdout, s)
}

// defineSnapshotAccess defines the flags that readSnapshot uses.
func defineSnapshotAccess(f *flags, o *config.Options) {
	defineIdentity(f, &o.BackupIdentityFile)
	f.server("--backup-s3-endpoint URL", "the store of s3://. --backup-s3-region, -credentials-file,", &o.BackupS3Endpoint)
	f.own("", "-addressing and -trusted-ca-file are as for the server")
	defineS3(f, o)
}

// readSnapshot opens a snapshot by its path or its s3:// name. It decrypts with o.BackupIdentityFile, and reaches the bucket by the
// options for S3. No temporary file keeps a name. Errors include advice for the user.
func (p *program) readSnapshot(ctx context.Context, name string, o *config.Options, how etcdfile.Options) (*etcdfile.File, error) {
	identities := func() ([]age.Identity, error) { return p.identities(o.BackupIdentityFile) }
	if strings.HasPrefix(name, backup.Scheme) && strings.HasSuffix(name, ".age") {
		// Do not download what cannot be read.
		if keys, err := identities(); len(keys) == 0 {
			return nil, fmt.Errorf("%s: %w", name, cmp.Or(err, snapshotfile.ErrNoIdentity))
		}
	}
	path, cleanup, err := backup.Fetch((&patience{program: p}).with(ctx), name, "", server.BackupS3(*o, p.getenv))
	if err != nil {
		return nil, err
	}
	defer cleanup() // an open file stays readable after its removal
	f, err := openSnapshotFile(ctx, path, snapshotfile.Options{Options: how, Identities: identities})
	switch {
	case err != nil && path != name && errors.Is(err, etcdfile.ErrPacked):
		err = fmt.Errorf("%s: download the file and unpack it yourself; the fetched copy was removed: %w", name, err)
	case err != nil && path != name:
		err = fmt.Errorf("%s: %w", name, err)
	}
	return f, err
}

func openSnapshotFile(ctx context.Context, path string, o snapshotfile.Options) (*etcdfile.File, error) {
	info, err := os.Stat(path)
	if err != nil {
		return nil, err
	}
	if !info.Mode().IsRegular() {
		return nil, fmt.Errorf("%s is not a file", path)
	}
	f, err := snapshotfile.Open(ctx, path, o)
	switch {
	case errors.Is(err, etcdfile.ErrNoHash):
		return nil, fmt.Errorf("snapshot missing hash but --skip-hash-check=false: %s is a member's database (member/snap/db), which needs --skip-hash-check, or a snapshot that was cut off", path)
	case errors.Is(err, etcdfile.ErrHash):
		return nil, fmt.Errorf("the snapshot was altered, or is an incomplete copy: %w", err)
	case errors.Is(err, etcdfile.ErrInUse):
		return nil, fmt.Errorf("an etcd has the file open: stop it, or save a snapshot of it (etcdctl snapshot save): %w", err)
	case errors.Is(err, etcdfile.ErrDamaged):
		return nil, fmt.Errorf("the file was cut off or altered, or is not etcd's: %w", err)
	}
	return f, err
}

func statusColumns(s etcdfile.Status) []string {
	return []string{fmt.Sprintf("%x", s.Hash), fmt.Sprint(s.Revision), fmt.Sprint(s.TotalKey), formatBytes(s.TotalSize), s.Version}
}

func statusSimple(w io.Writer, s etcdfile.Status) error {
	_, err := fmt.Fprintln(w, strings.Join(statusColumns(s), ", "))
	return err
}

func statusTable(w io.Writer, s etcdfile.Status) error {
	heads := []string{"HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"}
	columns := statusColumns(s)
	var names, values, lines []string
	for i, head := range heads {
		width := max(len(head), len(columns[i]))
		left := (width - len(head)) / 2
		names = append(names, fmt.Sprintf(" %*s%s%*s ", left, "", head, width-left-len(head), ""))
		values = append(values, fmt.Sprintf(" %*s ", width, columns[i]))
		lines = append(lines, strings.Repeat("─", width+2))
	}
	_, err := fmt.Fprintf(w, "┌%s┐\n│%s│\n├%s┤\n│%s│\n└%s┘\n", strings.Join(lines, "┬"), strings.Join(names, "│"),
		strings.Join(lines, "┼"), strings.Join(values, "│"), strings.Join(lines, "┴"))
	return err
}

func statusJSON(w io.Writer, s etcdfile.Status) error {
	return json.NewEncoder(w).Encode(struct {
		Hash      uint32 `json:"hash"`
		Revision  int64  `json:"revision"`
		TotalKey  int    `json:"totalKey"`
		TotalSize int64  `json:"totalSize"`
		Version   string `json:"version"`
	}{s.Hash, s.Revision, s.TotalKey, s.TotalSize, s.Version})
}

func statusFields(w io.Writer, s etcdfile.Status) error {
	_, err := fmt.Fprintf(w, "\"Hash\" : %d\n\"Revision\" : %d\n\"Keys\" : %d\n\"Size\" : %d\n\"Version\" : %s\n", s.Hash, s.Revision, s.TotalKey, s.TotalSize, s.Version)
	return err
}

// formatBytes formats a size as etcdutl does: 10 B, 1.5 kB, 23 MB.
func formatBytes(n int64) string {
	if n < 10 {
		return fmt.Sprintf("%d B", n)
	}
	e := math.Floor(math.Log(float64(n)) / math.Log(1000))
	v := math.Floor(float64(n)/math.Pow(1000, e)*10+0.5) / 10
	digits := 0
	if v < 10 {
		digits = 1
	}
	return fmt.Sprintf("%.*f %s", digits, v, [...]string{"B", "kB", "MB", "GB", "TB", "PB", "EB"}[int(e)])
}
