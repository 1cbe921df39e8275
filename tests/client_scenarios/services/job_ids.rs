//! Goal: all clients reject the same job IDs as unexpanded templates.

use super::scene::{Form, Scene};

pub fn an_unexpanded_job_id_is_rejected(form: Form) {
    let mut scene = Scene::new(form);
    let lines = include_str!("job_ids.txt").lines();
    for line in lines.filter(|line| !line.is_empty() && !line.starts_with('#')) {
        let (verdict, id) = line.split_once(' ').expect("a verdict and an ID");
        let command = format!("run it k once={id}");
        if verdict == "accept" {
            scene.begin(&command);
            scene.end("return it", "finished ok");
        } else {
            let error = scene.end(&command, "not_begun");
            assert!(error.contains(id) && error.contains("unexpanded template"), "{error}");
        }
    }
}
