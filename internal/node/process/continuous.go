package process

import (
	"fmt"
	"path/filepath"

	"github.com/keelson-io/keelson/internal/archive"
	"github.com/keelson-io/keelson/internal/archive/ship"
	"github.com/keelson-io/keelson/internal/base/agekeys"
	"github.com/keelson-io/keelson/server/config"
)

// openPlace returns the directory or bucket of the continuous backup. It does no I/O there.
func (p *Process) openPlace() (archive.Objects, error) {
	target, err := p.openTarget()
	if err != nil {
		return nil, err
	}
	place, ok := target.(archive.Objects)
	if !ok {
		return nil, fmt.Errorf("%s cannot hold a continuous backup", target)
	}
	return place, nil
}

// continuousOptions translates the flags of the continuous backup. It returns nil if that backup is off.
func (p *Process) continuousOptions() (o *ship.Options, err error) {
	if p.opts.BackupContinuous == 0 {
		return nil, nil
	}
	o = &ship.Options{Interval: p.opts.BackupContinuous, KeepFor: p.opts.BackupKeepFor, Unencrypted: p.opts.BackupUnencrypted}
	o.Conditions, o.PlaceFlags = p.conditions, placeFlags(&p.opts)
	if p.hosting != nil {
		o.NewStore = p.tenant.BackupStore()
	}
	if o.Recipients, err = agekeys.Recipients(p.opts.BackupRecipients); err != nil {
		return nil, fmt.Errorf("--backup-recipient: %w", err)
	}
	o.Place, err = p.openPlace()
	return o, err
}

// placeFlags returns the flags that lead a command to the server's place for backups.
func placeFlags(o *config.Options) (flags []string) {
	if o.BackupDir != "" {
		return []string{"--backup-dir=" + absolute(o.BackupDir)}
	}
	for _, f := range [][2]string{
		{"bucket", o.BackupS3Bucket}, {"prefix", o.BackupS3Prefix}, {"endpoint", o.BackupS3Endpoint}, {"region", o.BackupS3Region},
		{"credentials-file", o.BackupS3CredentialsFile}, {"trusted-ca-file", o.BackupS3CAFile},
	} {
		if f[1] != "" {
			flags = append(flags, "--backup-s3-"+f[0]+"="+f[1])
		}
	}
	return flags
}

// absolute returns a path that also holds in the operator's working directory, if it can.
func absolute(path string) string {
	if abs, err := filepath.Abs(path); err == nil {
		return abs
	}
	return path
}
