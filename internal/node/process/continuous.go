package process

import (
	"fmt"

	"github.com/keelson-io/keelson/internal/archive"
	"github.com/keelson-io/keelson/internal/archive/ship"
	"github.com/keelson-io/keelson/internal/base/agekeys"
	"github.com/keelson-io/keelson/internal/restore"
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
	o.Conditions, o.PlaceFlags = p.conditions, restore.PlaceFlags(&p.opts)
	o.Unattended = p.opts.RestoreIfEmpty
	o.Chosen, _ = archive.ParseStoreID(p.opts.BackupStore) // newComeback has checked it
	if p.hosting != nil {
		o.NewStore = p.tenant.BackupStore()
	}
	if o.Recipients, err = agekeys.Recipients(p.opts.BackupRecipients); err != nil {
		return nil, fmt.Errorf("--backup-recipient: %w", err)
	}
	o.Place, err = p.openPlace()
	return o, err
}
