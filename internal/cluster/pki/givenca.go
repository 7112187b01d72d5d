package pki

import (
	"context"
	"fmt"
	"strings"

	"github.com/keelson-io/keelson/internal/cluster/trust"
)

// CheckCA returns an error if the operator's CA is retired, or cannot sign for this machine. The warnings say which clients will not
// connect. It changes nothing.
func (f Founder) CheckCA(ctx context.Context) (warnings []string, _ error) {
	if d, err := f.resume(); d != nil || err != nil {
		return nil, err
	}
	id, err := newIdentity(f.Machine)
	if err != nil {
		return nil, err
	}
	r, err := f.record(ctx, id)
	if err != nil {
		return nil, err
	}
	if err := f.judge(r); err != nil {
		return nil, err
	}
	warnings = f.CA.Doubts()
	if omitted := r.ServerNames(f.CA, f.Self.Name, []string{f.Self.ClientHost()}).Omitted; len(omitted) > 0 {
		warnings = append(warnings, "the CA's name constraints forbid "+strings.Join(omitted, ", ")+", so the server's certificate leaves that out. "+
			"Clients on this machine can use "+f.Self.ClientURL)
	}
	if newer := r.MissingCA(f.Excerpts); newer != nil {
		warnings = append(warnings, fmt.Sprintf("the backup shows an unfinished rotation to the CA %s. Clients that have a certificate of that CA will be refused. "+
			"If you have a copy of its %s, give that instead", trust.DescribeCA(newer), trust.SignerFile))
	} else if r.LacksOlderCA(f.Excerpts) {
		warnings = append(warnings, "the backup shows that the rotation to this CA was not finished. Clients that still have a certificate of the old CA "+
			"need a new one from keelson cert issue")
	}
	return warnings, nil
}

// judge applies the excerpts to the first record, and checks the given CA.
func (f Founder) judge(r *trust.Record) error {
	if f.CA == nil {
		return nil
	}
	if err := f.heed(r); err != nil {
		return err
	}
	if err := f.CA.Check(f.Machine.Now()); err != nil {
		return fmt.Errorf("%w. Give another CA as --ca, or leave that flag out", err)
	}
	return r.CheckAddress(f.CA, f.Self.Address)
}

// heed returns an error if the excerpts retire the given CA.
func (f Founder) heed(r *trust.Record) error {
	if r.Heed(f.Excerpts); !r.Stranded() {
		return nil
	}
	text := "the given CA " + trust.DescribeCA(f.CA.Cert) + " was retired with keelson cert rotate-ca"
	if needed := r.MissingCA(f.Excerpts); needed != nil {
		text += ". The backup needs the CA " + trust.DescribeCA(needed)
	}
	if f.Existing != nil {
		text += ". The database is older than that rotation, so restore the backup under another --datastore-name"
	}
	return fmt.Errorf("%s. Give the copy of %s from after the rotation as --ca: openssl x509 -noout -subject -in FILE shows the name. "+
		"Without such a copy, leave --ca out, give the backup as --from, and issue new certificates", text, trust.SignerFile)
}
