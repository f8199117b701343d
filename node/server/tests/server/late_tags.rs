//! A value that is written just after a database change has invalidated its tag is short-lived (rule R3, groups of
//! keys).

use mizuya_settings::Settings;
use mizuya_testkit::{Cluster, parse};

#[test]
fn tags_have_a_fill_window_if_the_cache_follows_a_database() {
    for (tables, is_kept) in [(&[][..], true), (&["public.products"], false)] {
        let watched = move || tables.iter().map(ToString::to_string).collect();
        let cluster = Cluster::new(1).with(move |it| Settings { watched_tables: watched(), ..it }).started();
        let replies =
            cluster.client(1).pipeline(&parse("INVALIDATETAG product:7\nSET page old TAGS product:7\nTTL page"));
        assert_eq!(replies[2].text.starts_with(":-1"), is_kept, "{replies:?}");
    }
}
