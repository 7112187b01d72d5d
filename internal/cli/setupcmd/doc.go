// Package setupcmd has "keelson init" and "keelson join". Both plan a server, check everything, write its files, start it, and show its
// status. It restores and migrates through the same functions as those commands, and shows the status by running that command.
//
//   - The checks come before the first change. They run with the user, the variables and the files that the service will have. Only join
//     writes something earlier: it needs the machine's keys to get the cluster's settings.
//   - The settings are first written as a draft, keelson.yaml.unfinished, so the service cannot start on a part of the work.
//   - The text of the settings identifies a run. Its comments name what no setting does, such as the source of the data. A run that
//     would write the same text continues the earlier one. Any other is refused. Each step can be repeated.
//   - No data, settings or credentials are overwritten.
//   - A secret is only in a file of its own, which only the service can read. It is never in keelson.yaml, in the output, or in
//     a temporary directory.
//
// A lock on the directory of the settings keeps two runs apart. The checks change the effective user of the whole process for a moment,
// so no other command may run in it meanwhile.
package setupcmd
