package main

import "github.com/keelson-io/keelson/server/config"

// defineLocation defines the flags that say where a store is. verb says what the command does with a database.
func defineLocation(f *flags, o *config.Options, verb string) {
	f.server("--data-dir DIR", "the server's data directory; "+o.DataDir+" if not given", &o.DataDir)
	f.server("--wal-dir DIR", "the server's --wal-dir, if it has one", &o.WALDir)
	f.server("--datastore URL", verb+" a database. The URL is that of the server's --datastore", &o.Datastore)
	f.server("--datastore-name NAME", "the schema in the database; "+o.DatastoreName+" if not given", &o.DatastoreName)
	f.server("--datastore-password-file FILE", "a file with the database's password", &o.DatastorePasswordFile)
}

// parseWithLocation parses the arguments of a command that has called defineLocation.
func parseWithLocation(f *flags, o *config.Options, args []string) error {
	if err := f.parseAlone(args); err != nil {
		return err
	}
	if f.given("data-dir") && !f.given("datastore") {
		o.Datastore = "" // --data-dir overrides a datastore from the environment
		if !f.given("datastore-password-file") {
			o.DatastorePasswordFile = ""
		}
	}
	if err := o.ValidateDatastore(); err != nil {
		return errUsage{err}
	}
	return nil
}
