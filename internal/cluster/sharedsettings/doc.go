// Package sharedsettings carries the settings that all members of a cluster share, from a member to a machine that joins.
// It must not know how they travel, or where the newcomer keeps them.
//
//   - Each option is either shared or the machine's own. A test fails for an option that is neither.
//   - Only options that differ from their defaults travel. So a later release can change a default for all members.
//   - A file travels as its content. Its path stays behind.
//   - Decode trusts nothing. It refuses unknown keys, the machine's own, and all that would make the newcomer run a program or send one
//     of its files. It returns no path for the newcomer to write to: the directories of the backup and the witness must exist there.
//
// # Format, version 1
//
// One JSON object with "version", "values" and "files". The values are those of a configuration file. The files are in base64, by the
// keys of FileKeys. A new option needs no new version: an older newcomer refuses its key.
//
// The package has no state.
package sharedsettings
