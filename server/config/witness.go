package config

import (
	"errors"
	"fmt"

	"github.com/keelson-io/keelson/internal/cluster/selfmanage"
)

const witnessFlag = "witness"

func (o *Options) witnessInS3() bool {
	d, _ := o.WitnessDestination() // validateWitness reports the error
	return d.IsS3()
}

// validateWitness checks --witness without accessing the place. It runs after validatePeers.
func (o *Options) validateWitness() error {
	if o.Witness == "" {
		return nil
	}
	peers, _ := selfmanage.ParsePeers(o.Peers)
	const elsewhere = "the witness must be on neither of the two machines. Give a directory on a share, or s3://BUCKET/PREFIX"
	switch d, err := o.WitnessDestination(); {
	case err != nil: // the message leaves the URL out, because it may have a password
		return errors.New("--witness must be a directory, or s3://BUCKET/PREFIX. Mount a share and give its path, or give the address of an S3 service as --backup-s3-endpoint")
	case o.Datastore != "":
		return errors.New("--witness is not possible with --datastore: only servers with a data directory are members. Remove one of the two")
	case o.Relaxed():
		return errors.New("--witness is not possible with --sync=relaxed, which is only for a single server. Remove one of the two")
	case o.Peers == "":
		return errors.New("--witness is given without --peers: list both servers in --peers, or remove --witness")
	case len(peers) < 2 && o.PKIDir == "":
		return errors.New("--witness needs two servers, but --peers lists only one: list both, or remove --witness")
	case d.InBucket():
		return o.validateSSE()
	case o.DataDir != "" && within(o.DataDir, o.Witness):
		return fmt.Errorf("--witness %s is inside --data-dir: %s", o.Witness, elsewhere)
	case o.WALDir != "" && within(o.WALDir, o.Witness):
		return fmt.Errorf("--witness %s is inside --wal-dir: %s", o.Witness, elsewhere)
	}
	return nil
}
